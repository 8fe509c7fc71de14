"""Kinds of updates that the launcher's hooks must leave alone: `updates.py KIND`."""

import os
import socket
import sys
import time
from collections.abc import Callable

import common
import torch
import torch.distributed as dist

WARM_STEPS = 3
CAPTURES = 10
LOOKS_S = 12  # the weights are looked at every 10 s
KERNEL_S = 0.4

device = common.choose_device()
common.join(device)
inputs = common.batch(device, 0)


def step(model: torch.nn.Module, update: Callable[[], object]) -> None:
    model.zero_grad(set_to_none=False)
    model(inputs).square().mean().backward()
    update()


def mark_whether_like_eager(model: torch.nn.Module, steps: int) -> None:
    eager = common.make_model(device)
    optimizer = torch.optim.SGD(eager.parameters(), lr=0.1, momentum=0.9)
    for _ in range(steps):
        step(eager, optimizer.step)
    pairs = zip(model.parameters(), eager.parameters(), strict=True)
    common.mark("is like eager", all(torch.allclose(one.cpu(), other.cpu(), atol=1e-4) for one, other in pairs))


def dump_flight_recorder() -> None:
    """Do what the launcher does whenever a worker pauses."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(os.environ["RENDEZVOUSD_PAGE"] + ".socket")
        connection.makefile("rb").read()


def captured() -> None:
    """Each capture meets a dump, right after a collective."""
    model = common.make_model(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    with torch.cuda.stream(torch.cuda.Stream()):
        for _ in range(WARM_STEPS):
            step(model, optimizer.step)
    torch.cuda.synchronize()
    for _ in range(CAPTURES):
        dist.all_reduce(torch.ones(1, device=device))
        with torch.cuda.graph(graph := torch.cuda.CUDAGraph()):
            step(model, optimizer.step)
            dump_flight_recorder()
        graph.replay()
    mark_whether_like_eager(model, WARM_STEPS + CAPTURES)


def compiled() -> None:
    model = common.make_model(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    update = torch.compile(optimizer.step)
    for _ in range(10):
        step(model, update)
    mark_whether_like_eager(model, 10)


def scaled() -> None:
    """Time fused updates behind a long kernel. GradScaler skips some, also the last one. Then save, and fail."""
    model = common.make_model(device)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    scaler = torch.amp.GradScaler()
    cycles = KERNEL_S * common.cycles_per_second()
    waits_s = []
    for number in range(1, round(LOOKS_S / KERNEL_S) + 1):
        torch.cuda.synchronize()
        model.zero_grad()
        scaler.scale(model(inputs).square().mean() * (1 if number % 5 else torch.inf)).backward()
        common.run_kernel(cycles)
        began_at = time.monotonic()
        scaler.step(optimizer)
        waits_s.append(time.monotonic() - began_at)
        scaler.update()
    torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, f"last-{dist.get_rank()}.pt")
    common.mark("longest share", max(waits_s[1:]) / KERNEL_S)  # the first update loads kernels
    common.mark("updates", [int(optimizer.state[next(model.parameters())]["step"]), len(waits_s)])
    dist.barrier()
    sys.exit("the job's last lines name its checkpoint")


def timed() -> None:
    model = common.make_model(device)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    step(model, optimizer.step)
    times_s = []
    for _ in range(2000):
        began_at = time.perf_counter()
        optimizer.step()
        times_s.append(time.perf_counter() - began_at)
    common.mark("update", sorted(times_s)[len(times_s) // 2])


{"captured": captured, "compiled": compiled, "scaled": scaled, "timed": timed}[sys.argv[1]]()
dist.destroy_process_group()
