"""What the scripts of the check share. They report through marks, which are lines of JSON in the job's folder."""

from __future__ import annotations

import hashlib
import json
import os
import signal
import time
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist

FAULTY = Path("faulty")  # exists once the job has had its fault
CALIBRATION_CYCLES = 10**8


def mark(name: str, value: object = None) -> None:
    line = {"name": name, "value": value, "rank": int(os.environ["RANK"]), "at": time.monotonic()}
    with open("marks", "a") as file:
        file.write(json.dumps(line) + "\n")


def choose_device() -> torch.device:
    if not torch.cuda.is_available():
        return torch.device("cpu")
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.cuda.set_device(device)
    return device


def backend_of(device: torch.device) -> str:
    return "nccl" if device.type == "cuda" else "gloo"


def join(device: torch.device, timeout_s: float = 600) -> None:
    """Make the process group, and connect it. Each attempt has its own keys, because torchrun keeps the old ones."""
    store, rank, size = next(dist.rendezvous("env://"))
    store = dist.PrefixStore(os.environ.get("TORCHELASTIC_RESTART_COUNT", "0"), store)
    timeout = timedelta(seconds=timeout_s)
    dist.init_process_group(backend_of(device), store=store, rank=rank, world_size=size, timeout=timeout)
    ones = torch.ones(1, device=device)
    dist.all_reduce(ones)
    ones.item()


def make_model(device: torch.device, layers: int = 2, width: int = 64) -> torch.nn.Sequential:
    torch.manual_seed(0)
    blocks = (torch.nn.Sequential(torch.nn.Linear(width, width), torch.nn.Tanh()) for _ in range(layers))
    return torch.nn.Sequential(*blocks).to(device)


def batch(device: torch.device, step: int, width: int = 64) -> torch.Tensor:
    generator = torch.Generator().manual_seed(2 * step + int(os.environ["RANK"]))
    return torch.randn(16, width, generator=generator).to(device)


def mark_weights(model: torch.nn.Module) -> None:
    first_values = [weight.flatten()[:4096].tolist() for weight in model.parameters()]
    mark("weights", hashlib.sha256(repr(first_values).encode()).hexdigest()[:12])


def cycles_per_second() -> float:
    """Return the argument of `run_kernel` for one second, if no other process uses the GPU."""
    run_kernel(1)
    torch.cuda.synchronize()
    began_at = time.monotonic()
    run_kernel(CALIBRATION_CYCLES)
    torch.cuda.synchronize()
    return CALIBRATION_CYCLES / (time.monotonic() - began_at)


def run_kernel(cycles: float) -> None:
    """Keep the current stream busy, and return at once."""
    torch.cuda._sleep(int(cycles))


def cause_fault(fault: str) -> None:
    """Let the last rank have this fault, once in a job."""
    if not fault or int(os.environ["RANK"]) != int(os.environ["WORLD_SIZE"]) - 1 or FAULTY.exists():
        return
    FAULTY.touch()
    mark("fault")
    if fault == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    elif fault == "raise":
        raise ValueError("a fault on purpose")
    elif fault == "hang":
        time.sleep(3600)
    elif fault == "assert":
        torch.zeros(4, device="cuda")[torch.tensor([99], device="cuda")].item()
    elif fault == "endless-kernel":
        run_kernel(10**13)
        torch.cuda.synchronize()
    elif fault == "long-kernel":
        per_second = cycles_per_second()
        began_at = time.monotonic()
        run_kernel(60 * per_second)
        torch.cuda.synchronize()
        mark("kernel", time.monotonic() - began_at)
