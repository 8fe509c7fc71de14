"""What a state of 500 MB costs: `state_worker.py CASE|transfer FILE`. It appends lines of JSON to FILE."""

import json
import os
import signal
import statistics
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.optim.swa_utils import AveragedModel

import rdzv
from rdzv.inprocess import sharing

STATE_BYTES = 500_000_000
LAYERS = 200  # with two parameters each
STEPS, FIRST = 500, 200


def write(**values):
    with open(sys.argv[2], "a") as file:
        file.write(json.dumps(values) + "\n")


def make_model(copies):
    """Return a model of which this number of copies fill the state."""
    width = int((STATE_BYTES / copies / 4 / LAYERS) ** 0.5)
    return nn.Sequential(*(nn.Linear(width, width) for _ in range(LAYERS)))


class Idle(torch.optim.Optimizer):
    """Takes no time, so that only the cost of the step is left."""

    def step(self):
        pass


class Average:
    def __init__(self, model):
        self.shadow = [parameter.detach().clone() for parameter in model.parameters()]

    def state_dict(self):
        return {"shadow": self.shadow}

    def load_state_dict(self, saved):
        self.shadow = saved["shadow"]


def with_buffers():
    model = make_model(2)
    for layer in model[::4]:
        layer.register_buffer("table", torch.rand(STATE_BYTES // 2 // 4 // (LAYERS // 4)))
    return {"model": model, "order": rdzv.PerRank(torch.randperm(1_000_000))}, []


def with_object():
    model = make_model(2)
    return {"model": model, "ema": (ema := Average(model))}, ema.shadow


def with_module():
    model = make_model(2)
    return {"model": model, "ema": (ema := AveragedModel(model))}, list(ema.parameters())


def measure_steps(case):
    values, averages = CASES[case]()
    optimizer = Idle(values["model"].parameters(), {})
    state = rdzv.State(**values, optimizer=optimizer, position=rdzv.PerRank(0))
    for world in rdzv.rounds(state):
        with world.process_group("gloo"):
            spent = []
            for _ in range(STEPS):
                dist.barrier()
                began = time.perf_counter()
                with world.step(state):
                    state.position += 1
                    torch.rand(1)
                    optimizer.step()
                    own = time.perf_counter()
                    for average in averages:
                        average.detach().view(-1)[:1].add_(1)
                    own = time.perf_counter() - own
                spent.append(1000 * (time.perf_counter() - began - own))
            if world.rank == 0:
                write(
                    step=statistics.median(spent),
                    first=statistics.mean(spent[:FIRST]),
                    later=statistics.mean(spent[FIRST:]),
                )


def peak_mb(*, reset=False):
    if reset:
        Path("/proc/self/clear_refs").write_text("5")
    return int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0]) * 1024 / 1e6


def recycle_memory():
    """Write to pages and free them. In a virtual machine, a page that the host has not mapped costs several times as
    much at its first use, and it is chance which side of a comparison gets such pages."""
    if dist.get_rank() == 2:
        torch.ones(STATE_BYTES, dtype=torch.uint8)
    dist.barrier()


def send_flat(flat):
    """Return the seconds that one message from rank 0 to rank 2 takes."""
    recycle_memory()
    began = time.perf_counter()
    if dist.get_rank() != 1:
        dist.send(flat, 2) if dist.get_rank() == 0 else dist.recv(flat, 0)
    return time.perf_counter() - began


def measure_transfer():
    """Rank 2 dies, and its successor gets a model with the state of AdamW. Then it gets one flat tensor."""
    model = make_model(3)
    optimizer = torch.optim.AdamW(model.parameters())
    state, share, measured = rdzv.State(model=model, optimizer=optimizer), sharing.share, {}

    def timed_share(*arguments):
        recycle_memory()
        before, began = peak_mb(reset=True), time.perf_counter()
        shared = share(*arguments)
        measured.update(seconds=time.perf_counter() - began, more_mb=peak_mb() - before)
        return shared

    sharing.share = timed_share
    for world in rdzv.rounds(state):
        with world.process_group("gloo"):
            if world.round == 1:
                with world.step(state):
                    for parameter in model.parameters():
                        parameter.grad = torch.zeros_like(parameter)
                    optimizer.step()
                    optimizer.zero_grad()
                dist.barrier()
                if world.rank == 2:
                    os.kill(os.getpid(), signal.SIGKILL)
                dist.barrier()
            size = sum(parameter.nbytes for parameter in model.parameters())
            # A new worker has the parameters already, but not the memory of the optimizer.
            flat = torch.empty(3 * size, dtype=torch.uint8)
            flat[: {0: 3 * size, 1: 0, 2: size}[world.rank]] = 1
            fresh, used = send_flat(flat), send_flat(flat)
            extra_mb = measured["more_mb"] - (world.rank == 2) * 2 * size / 1e6
            write(rank=world.rank, seconds=measured["seconds"], flat=fresh, used=used, extra_mb=extra_mb)


CASES = {"constant buffers": with_buffers, "EMA object": with_object, "AveragedModel": with_module}

if __name__ == "__main__":
    measure_transfer() if sys.argv[1] == "transfer" else measure_steps(sys.argv[1])
