"""A script reports where it is, and waits for the reply. Events happen during that wait.

This module has no state that a rescue could carry. It calls neither `state_dict()` nor `eval()`, which would bring a
saved step.
"""

import hashlib
import json
import os
import signal
import socket
import struct
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import torch
from safetensors.torch import load_file
from torch.distributed.tensor import DTensor

# In the state of a Trainer: our record, the flags of its loop, and the norms, which `files` reports step by step.
NOT_COMPARED = ("rdzv", "grad_norm", "TrainerControl")
TIMES = ("_runtime", "_per_second", "_time")


def at(place, training, step, **details):
    report = {"place": place, "training": training, "step": step, **details}
    report["rank"] = int(os.environ["RANK"])
    report["world"] = int(os.environ["WORLD_SIZE"])
    report["round"] = int(os.environ.get("RENDEZVOUSD_ROUND", "1"))
    report["node"] = os.environ.get("LIFE_NODE", "")
    report["pid"] = os.getpid()
    if "LIFE_SOCKET" not in os.environ:  # a person runs the script
        print(report)
        return
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
        connection.connect("\0" + os.environ["LIFE_SOCKET"])
        connection.send(json.dumps(report).encode())
        reply = connection.recv(32)
    if reply == b"raise":
        raise ValueError(f"a bad batch in step {step}")
    if reply == b"terminate":
        signal.raise_signal(signal.SIGTERM)


def updated(training, step, net):
    shards = [weight.to_local() if isinstance(weight, DTensor) else weight for weight in net.parameters()]
    at("updated", training, step, weights=digest(shards))


def finished(training, step, net, results):
    """All ranks call this together."""
    values = {name: digest(value) for name, value in results.items()}
    values["buffers"] = digest(list(net.buffers()))
    at("finished", training, step, weights=digest(list(net.parameters())), uses=net.uses.int().tolist(), values=values)


def files(pattern):
    """Report the final files. The part of a path that matches `pattern` is left out of its name."""
    # `--rescue` follows the reads of the script, but not those of its own threads.
    with ThreadPoolExecutor(1, thread_name_prefix="rdzv-probe") as pool:
        at("exit", 0, 0, files=pool.submit(_files, pattern).result())


def _files(pattern):
    found = {}
    for root in sorted(Path().glob(pattern)):
        for path in root.rglob("*"):
            name = path.relative_to(root)
            if path.is_file() and not any(part.startswith(".") for part in name.parts):
                content = _content(path)
                if content is not None:
                    found.setdefault(str(name), []).extend(content)
                if path.name == "trainer_state.json":
                    for entry in json.loads(path.read_text())["log_history"]:
                        if "grad_norm" in entry:
                            found.setdefault(f"{name}, grad_norm of step {entry['step']}", []).append(
                                repr(entry["grad_norm"])
                            )
    return found


def _content(path):
    """Return what must be in a file. None: it is not compared."""
    if path.suffix == ".log":
        return sorted(set(path.read_text().splitlines()))
    if path.suffix == ".json":
        return [json.dumps(_without_process(json.loads(path.read_text())), sort_keys=True)]
    if path.suffix not in (".safetensors", ".pt", ".ckpt"):
        return None
    try:
        saved = load_file(path) if path.suffix == ".safetensors" else torch.load(path, weights_only=False)
    except Exception as error:  # noqa: BLE001  each library has its own for a torn file
        return [type(error).__name__]
    if path.suffix == ".ckpt":
        saved = [saved["state_dict"], saved.get("optimizer_states"), saved["global_step"]]
    return [digest(saved)]


def _without_process(value):
    """Leave out times, the folders of paths, and NOT_COMPARED."""
    if isinstance(value, dict):
        keys = [key for key in value if key not in NOT_COMPARED and not key.endswith(TIMES)]
        return {key: _without_process(value[key]) for key in keys}
    if isinstance(value, list):
        return list(map(_without_process, value))
    return os.path.basename(value) if isinstance(value, str) else value


def digest(value):
    return hashlib.sha256(_bytes(value)).hexdigest()[:12]


def _bytes(value):
    if isinstance(value, DTensor):
        value = value.full_tensor()
    if isinstance(value, torch.Tensor):
        return repr(value.tolist()).encode()
    if isinstance(value, dict):
        value = sorted(value.items(), key=lambda item: str(item[0]))
    if isinstance(value, list | tuple):
        return b"[" + b",".join(map(_bytes, value)) + b"]"
    return struct.pack("d", value) if isinstance(value, float) else repr(value).encode()
