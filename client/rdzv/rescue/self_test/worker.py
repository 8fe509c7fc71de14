"""The script of a self-test. Its workers share their results through the job's store, which outlives the kills.

before the first kill   health, ports, an all-reduce, the copy of a shard, some steps with a rescue point
after it                the rescue has the last of these steps
after the second kill   all workers are new; an all-reduce inside rdzv.rounds()
after the third kill    the survivors have kept their processes; another all-reduce
"""

from __future__ import annotations

import contextlib
import json
import os
import platform
import signal
import socket
import sys
import threading
import time
import traceback
import zlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import astuple
from datetime import timedelta
from pathlib import Path
from typing import Any, NoReturn

import torch
import torch.distributed as dist

import rdzv
from rdzv.api.publishing import wait_for_gpu
from rdzv.rescue.self_test import copying
from rdzv.rescue.self_test.report import (
    ALL_REDUCE,
    FAILED,
    FILES,
    FOUND_FAULT,
    HEALTH,
    IN_PROCESS,
    OK,
    PORTS,
    RESCUE,
    RESTART,
    SHARDS,
    SKIPPED,
    STEP_S,
    TESTED,
    VERSIONS,
    Row,
    versions,
)
from rdzv.rescue.storage.places.folder import Folder
from rendezvousd.common.text import listed

CONNECT_S = 3.0
PEERS_MAX = 64  # that one node connects to
ELEMENTS = 1 << 20  # of the all-reduce, 4 bytes each
STEPS = 4  # before the kill that is followed by a rescue


class Test:
    """One worker's part of the test."""

    def __init__(self) -> None:
        self._files = {name: Path(path) for name, path in json.loads(os.environ[FILES]).items()}
        self._node = json.loads(self._files["node"].read_text())
        self._store = rdzv.Store(scope="job")
        self._store.set_timeout(timedelta(seconds=2 * STEP_S))
        self._local_rank = int(os.environ["LOCAL_RANK"])
        self._rank, self._size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
        self._problem, self._device = _find_device(self._local_rank)
        self._backend = "nccl" if self._device.type == "cuda" else "gloo"
        self._checkpoint = Path(f".rdzv-self-test-{os.environ['RENDEZVOUSD_JOB_UID']}", "ckpt.pt")

    def run(self) -> None:
        if not self._store.add("kills", 0):
            if self._store.add("rescues", 0):
                self._check_rescue()
            else:
                self._check_nodes()
                with _limit("the first all-reduce"):
                    dist.init_process_group(self._backend)
                    self._time_all_reduce()
                with _limit("the copy of a shard"):
                    self._time_copy()
                if why := self._why_no_rescue():
                    self._record(Row(RESCUE, SKIPPED, None, why))
                else:
                    self._train_until_killed()
            self._kill_last_rank()
            time.sleep(10 * STEP_S)  # until the launcher stops this process
        for earlier_rounds, world in enumerate(rdzv.rounds()):
            with _limit("the recovery"), world.process_group(self._backend):
                kills = self._store.add("kills", 0)
                self._all_reduce(1)
                self._recovered(RESTART if kills == 1 else IN_PROCESS, has_survived=earlier_rounds > 0)
                if kills == 1 and self._size == 1:
                    self._record(Row(IN_PROCESS, SKIPPED, None, "it needs two workers"))
                elif kills == 1:
                    self._kill_last_rank()
                    self._all_reduce(1, checks=False)  # the survivors wait in a collective, as in a training
                    while True:
                        world.check()
                        time.sleep(0.01)

    # ------------------------------------------------------------------------------------------------ steps

    def _check_nodes(self) -> None:
        with socket.create_server(("", 0), family=_family(), dualstack_ipv6=_family() == socket.AF_INET6) as listener:
            listener.listen(2 * PEERS_MAX)
            mine = {**self._node, "port": listener.getsockname()[1], "backend": self._backend}
            mine["versions"] += f", {_versions()}"
            workers = self._share("node", {**mine, "problem": self._problem})
            nodes = [it for it in workers if it["local_rank"] == 0]
            self._record(Row(VERSIONS, OK, None, versions({it["name"]: it["versions"] for it in nodes})))
            if len(nodes) < mine["max_nodes"]:  # a node that cannot reach the daemon is unknown to all others
                names = ", ".join(sorted(it["name"] for it in nodes))
                self._record(Row(TESTED, OK, None, f"only {len(nodes)} of up to {mine['max_nodes']} nodes: {names}"))
            health = self._record(_health(workers, nodes))
            began_at, at = time.monotonic(), int(os.environ["GROUP_RANK"])
            peers = (nodes[at + 1 :] + nodes[:at])[:PEERS_MAX] if self._local_rank == 0 else []
            with ThreadPoolExecutor(PEERS_MAX) as threads:
                errors = [f"{mine['name']} {error}" for error in threads.map(_connect, peers) if error]
            shared = self._share("ports", {"errors": errors, "count": len(peers)})
        broken, count = [text for it in shared for text in it["errors"]], sum(it["count"] for it in shared)
        ports = Row(
            PORTS,
            FAILED if broken else OK,
            time.monotonic() - began_at,
            listed(broken, separator="; ") or f"{count} connections",
        )
        self._record(ports if count else Row(PORTS, SKIPPED, None, "it needs two nodes"))
        if FAILED in (health.result, ports.result):
            self._share("recorded", {})  # the first exit stops all workers
            _give_up()

    def _time_all_reduce(self) -> None:
        began_at = time.monotonic()
        self._all_reduce(1)
        first_s, began_at = time.monotonic() - began_at, time.monotonic()
        self._all_reduce(ELEMENTS)
        text = f"{self._backend}, {self._size} ranks; {4 * ELEMENTS >> 20} MiB in "
        text += f"{1000 * (time.monotonic() - began_at):.0f} ms"
        self._record(Row(ALL_REDUCE, OK, first_s, text))

    def _time_copy(self) -> None:
        numbers = torch.zeros(ELEMENTS, dtype=torch.int32).to(self._device)

        def all_reduce() -> None:
            dist.all_reduce(numbers)
            wait_for_gpu()

        workers = self._share(SHARDS, vars(copying.measure(self._device, all_reduce)))
        copy, collective, both = (1000 * max(it[name] for it in workers) for name in ("copy", "collective", "both"))
        text = f"{copying.SHARD_BYTES >> 20} MiB copied in {copy:.1f} ms, an all-reduce in {collective:.1f} ms"
        text += f", both at once in {both:.1f} ms"
        if pin_s := max(times.get("pin", 0.0) for times in workers):
            text += f"; pinning takes {pin_s:.2f} s for each GB"
        self._record(Row(SHARDS, OK, None, text))

    def _all_reduce(self, elements: int, *, checks: bool = True) -> None:
        numbers = torch.full((elements,), self._rank % 8 + 1, dtype=torch.int32).to(self._device)
        dist.all_reduce(numbers)
        if not numbers.cpu().eq(sum(rank % 8 + 1 for rank in range(self._size))).all() and checks:
            _give_up(f"the all-reduce has a wrong result on rank {self._rank}")

    def _why_no_rescue(self) -> str:
        """Return why no rescue can be tested in the working directory. Empty: it can."""
        if self._size == 1:
            return "it needs two workers"
        folder, problem = Folder(self._checkpoint.with_name("shared")), ""
        if self._local_rank == 0:
            self._files["folder"].write_text(str(self._checkpoint.parent.absolute()))
        try:
            if self._rank == 0:
                folder.write()
        except OSError as error:
            problem = f"{self._node['name']} cannot write to {Path.cwd()} ({error.strerror})"
        first = self._share("folder", {"problem": problem, "path": os.getcwd()})[0]
        sees = folder.is_of_this_round() and first["path"] == os.getcwd()
        workers = self._share("sees", {"name": self._node["name"], "sees": sees})
        if blind := list(dict.fromkeys(it["name"] for it in workers if not it["sees"])):
            problem = first["problem"] or f"{first['path']} of {workers[0]['name']} is not shared with {listed(blind)}"
            return f"{problem}; run the test in the folder of your checkpoints"
        return ""

    def _train_until_killed(self) -> NoReturn:
        """After step N, each weight is N times the number of ranks."""
        model = torch.nn.ParameterDict({"weights": torch.zeros(4).to(self._device)})
        optimizer = _Assign(model.parameters(), {})
        with _limit("the steps before a rescue"):
            for step in range(1, STEPS + 1):
                model["weights"].grad = gradient = torch.full((4,), float(step)).to(self._device)
                dist.all_reduce(gradient)
                optimizer.step()
                rdzv.rescue_point(self._checkpoint, model=model, optimizer=optimizer, step=step)
        self._kill_last_rank("rescues")
        with contextlib.suppress(RuntimeError):
            self._all_reduce(1, checks=False)  # the survivors wait in a collective, as in a training
        time.sleep(10 * STEP_S)
        _give_up("the launcher has not stopped the survivors")

    def _check_rescue(self) -> None:
        """Each worker reads the rescue, as a script that resumes."""
        killed, problem = self._files["killed"].read_text(), ""
        try:
            os.listdir(self._checkpoint.parent)  # NFS then forgets what it has cached of the folder
            saved = torch.load(self._checkpoint, map_location="cpu", weights_only=True)
            if (found := (saved["step"], saved["model"]["weights"].tolist())) != (STEPS, [STEPS * self._size] * 4):
                problem = f"reads step {found[0]} with the weights {found[1]} from the rescue of step {STEPS}"
        except (OSError, RuntimeError) as error:
            problem = f"cannot read the rescue ({error})"
        seconds = time.monotonic() - float(killed) if killed else None
        workers = self._share(RESCUE, {"name": self._node["name"], "problem": problem, "seconds": seconds})
        faults = list(dict.fromkeys(f"{it['name']} {it['problem']}" for it in workers if it["problem"]))
        text = f"rank {self._size - 1} on {workers[-1]['name']} was killed; no finished step was lost"
        self._record(Row(RESCUE, FAILED if faults else OK, workers[-1]["seconds"], listed(faults) if faults else text))

    def _kill_last_rank(self, counter: str = "kills") -> None:
        self._share("before the kill", {})
        if self._rank == self._size - 1:
            self._store.add(counter, 1)
            self._files["killed"].write_text(repr(time.monotonic()))
            os.kill(os.getpid(), signal.SIGKILL)

    def _recovered(self, step: str, *, has_survived: bool) -> None:
        """Record a recovery. Only the node of the killed worker can measure it, because clocks differ."""
        killed = self._files["killed"].read_text()
        seconds = time.monotonic() - float(killed) if killed else None
        mine = {"name": self._node["name"], "survived": has_survived, "seconds": seconds, "is_forked": _is_forked()}
        workers = self._share(step, mine)
        text = f"rank {self._size - 1} on {workers[-1]['name']} was killed; "
        lost = [f"rank {rank} on {it['name']}" for rank, it in enumerate(workers[:-1]) if not it["survived"]]
        if step == RESTART:
            slow = list(dict.fromkeys(worker["name"] for worker in workers if not worker["is_forked"]))
            how = f"but not forked on {listed(slow)}, which is slower" if slow else "as forks"
            self._record(Row(step, OK, workers[-1]["seconds"], f"{text}all workers were started again, {how}"))
        elif lost:
            self._record(Row(step, FAILED, workers[-1]["seconds"], f"{text}{listed(lost)} did not survive"))
        else:
            self._record(Row(step, OK, workers[-1]["seconds"], f"{text}all others kept their processes"))

    # ------------------------------------------------------------------------------------------------ results

    def _share(self, name: str, value: dict[str, Any]) -> list[dict[str, Any]]:
        """Return the value of each worker, by rank. Rank 0 collects them, so the calls grow with the ranks only."""
        key = f"{os.environ['RENDEZVOUSD_ROUND']}/{name}"
        self._store.set(f"{key}/{self._rank}", json.dumps({**value, "local_rank": self._local_rank}))
        if self._rank == 0:
            values = [self._store.get(f"{key}/{rank}") for rank in range(self._size)]
            self._store.set(key, zlib.compress(b"[" + b",".join(values) + b"]"))
        found: list[dict[str, Any]] = json.loads(zlib.decompress(self._store.get(key)))
        return found

    def _record(self, row: Row) -> Row:
        if self._local_rank == 0:
            with self._files["rows"].open("a") as file:
                file.write(json.dumps(astuple(row)) + "\n")
        return row


class _Assign(torch.optim.Optimizer):  # type: ignore[misc]
    """Sets each weight to its gradient, so that the result is exact."""

    def step(self, closure: Any = None) -> Any:
        for weights in self.param_groups[0]["params"]:
            weights.data.copy_(weights.grad)


def _find_device(local_rank: int) -> tuple[str, torch.device]:
    """Return why this worker cannot use its GPU (empty: it can, or there is none), and its device."""
    if not torch.cuda.device_count():
        return "", torch.device("cpu")
    device = torch.device("cuda", local_rank)
    try:
        torch.cuda.set_device(device)
        torch.ones(1).to(device).item()
    except RuntimeError as error:
        return f"local rank {local_rank} cannot use {device}: {str(error).splitlines()[0]}", device
    return "", device


def _health(workers: list[dict[str, Any]], nodes: list[dict[str, Any]]) -> Row:
    faults = [f"{it['name']}: {text}" for it in nodes for text in it["faults"]]
    faults += [f"{it['name']}: {it['problem']}" for it in workers if it["problem"]]
    if len({it["backend"] for it in nodes}) > 1:
        faults += [
            f"{it['name']}: torch finds no GPU, unlike on other nodes" for it in nodes if it["backend"] == "gloo"
        ]
    if faults:
        return Row(HEALTH, FAILED, None, listed(faults, separator="; "))
    checks = " or ".join(dict.fromkeys(it["checks"] for it in nodes))
    warnings = [f"{it['name']}: {text}" for it in nodes for text in it["warnings"]]
    text = f"{len(nodes)} node{'s' if len(nodes) > 1 else ''} with {checks}"
    return Row(HEALTH, OK, None, f"{text}; {listed(warnings, separator='; ')}" if warnings else text)


def _connect(peer: dict[str, Any]) -> str:
    """Return why a node cannot be reached, as the end of a sentence. Empty: it can."""
    try:
        socket.create_connection((peer["address"], peer["port"]), CONNECT_S).close()
    except OSError as error:
        return f"cannot reach {peer['name']} at {peer['address']} port {peer['port']} ({error.strerror or error})"
    return ""


def _is_forked() -> bool:
    """Only a zygote installs this finder."""
    return any(type(finder).__module__.endswith(".preload.hidden") for finder in sys.meta_path)


def _family() -> socket.AddressFamily:
    return socket.AF_INET6 if socket.has_dualstack_ipv6() else socket.AF_INET


def _versions() -> str:
    text = f"Python {platform.python_version()}, torch {torch.__version__}"
    if torch.cuda.device_count() and dist.is_nccl_available():
        text += f", CUDA {torch.version.cuda}, NCCL {'.'.join(map(str, torch.cuda.nccl.version()))}"
    return text


@contextlib.contextmanager
def _limit(what: str) -> Iterator[None]:
    """End the job if this block fails or takes too long. NCCL has no time limit while it connects."""
    timer = threading.Timer(STEP_S, _give_up, [f"{what} takes longer than {STEP_S:g} s"])
    timer.daemon = True
    timer.start()
    try:
        yield
    except Exception:  # noqa: BLE001  the launcher reports it as the root cause
        _give_up(traceback.format_exc())
    finally:
        timer.cancel()


def _give_up(text: str = "") -> NoReturn:
    sys.stderr.write(text and f"{text}\n")
    sys.stderr.flush()
    os._exit(FOUND_FAULT)


if __name__ == "__main__":
    Test().run()
