"""The worker of late_seats.py: set_up_worker.py rounds|checkpoints|torchft FOLDER

It writes the time of each step to FOLDER/NODE.steps. Its set-up lasts for the seconds in FOLDER/set-up, if that exists.
"""

from __future__ import annotations

import os
import sys
import time
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

STEP_S = 0.05
FOLDER, NODE = Path(sys.argv[2]), os.environ["BENCH_NODE"]


def backward(model: torch.nn.Module) -> None:
    time.sleep(STEP_S)
    model(torch.ones(2, 64)).square().mean().backward()


def note(step: int, size: int) -> None:
    with (FOLDER / f"{NODE}.steps").open("a") as file:
        file.write(f"{time.time()} {os.getpid()} {step} {size}\n")


def in_rounds(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> None:
    import rdzv

    state = rdzv.State(model=model, optimizer=optimizer, step=0)
    for world in rdzv.rounds(state):
        with world.process_group("gloo"):
            ddp = DistributedDataParallel(model, init_sync=False)
            while True:
                with world.step(state):
                    optimizer.zero_grad()
                    backward(ddp)
                    optimizer.step()
                note(state.step, world.size)


def with_checkpoints(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> None:
    """Save in each step, so that no work is repeated."""
    step, saved = 0, FOLDER / "checkpoint"
    if saved.exists():
        step, weights = torch.load(saved)
        model.load_state_dict(weights)
    dist.init_process_group("gloo")
    ddp = DistributedDataParallel(model)
    while True:
        optimizer.zero_grad()
        backward(ddp)
        optimizer.step()
        note(step := step + 1, dist.get_world_size())
        if dist.get_rank() == 0:
            torch.save((step, model.state_dict()), FOLDER / "new")
            (FOLDER / "new").rename(saved)


def with_torchft(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> None:
    """The manager is made after the set-up, and reduces the gradients without torchft's wrapper, which 0.2.0 needs."""
    sys.path.insert(0, os.environ["BENCH_TORCHFT"])
    import torchft

    manager = torchft.Manager(
        pg=torchft.ProcessGroupGloo(timeout=timedelta(seconds=5)),
        load_state_dict=model.load_state_dict,
        state_dict=model.state_dict,
        min_replica_size=2,
        replica_id=NODE,
        hostname="127.0.0.1",
    )
    while True:
        manager.start_quorum()
        optimizer.zero_grad()
        backward(model)
        for work in [manager.allreduce(it.grad) for it in model.parameters()]:
            work.wait()
        if manager.should_commit():
            optimizer.step()
            note(manager.current_step(), manager.num_participants())


if __name__ == "__main__":
    MODEL = torch.nn.Linear(64, 64, bias=False)
    OPTIMIZER = torch.optim.SGD(MODEL.parameters(), lr=0.001)
    if (FOLDER / "set-up").exists():
        time.sleep(float((FOLDER / "set-up").read_text()))
    {"rounds": in_rounds, "checkpoints": with_checkpoints, "torchft": with_torchft}[sys.argv[1]](MODEL, OPTIMIZER)
