"""Trains, and hangs in one rank: in each round in another way, until all were seen. Then it succeeds.

    hanger.py KIND:CULPRIT:STEP ...

The n-th argument is for the round after n restarts. In the last round a declared checkpoint takes longer than the
limit.
"""

from __future__ import annotations

import ctypes
import os
import re
import signal
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

import rdzv

FOREVER_S = 10_000
restart = int(os.environ["TORCHELASTIC_RESTART_COUNT"])


class StuckData:
    """A data set whose reader never returns, in a child process of the worker."""

    def __len__(self) -> int:
        return 1

    def __getitem__(self, item: int) -> int:
        time.sleep(FOREVER_S)
        return item


def lock() -> None:
    taken = threading.Lock()
    taken.acquire()
    taken.acquire()


ALONE: dict[str, Callable[[], Any]] = {
    "sleep": lambda: time.sleep(FOREVER_S),
    "stop": lambda: os.kill(os.getpid(), signal.SIGSTOP),
    "gil": lambda: ctypes.PyDLL(None).sleep(FOREVER_S),  # holds the GIL
    "regex": lambda: re.match(r"(a+)+$", "a" * 64 + "b"),  # holds it too
    "lock": lock,
    "loader": lambda: next(iter(DataLoader(StuckData(), num_workers=1))),
    "early": dist.barrier,  # its data has ended before that of the others
    "other": lambda: dist.broadcast(torch.ones(3), 0),  # where the others call all_reduce
}


def train(kind: str, culprit: int, at: int, steps: int) -> None:
    """Make steps. In step `at`, the rank `culprit` hangs."""
    rank, world = dist.get_rank(), dist.get_world_size()
    halves = [dist.new_group(list(range(world // 2))), dist.new_group(list(range(world // 2, world)))]
    mine = halves[rank >= world // 2]
    model = DistributedDataParallel(torch.nn.Linear(4, 4)) if kind == "backward" else None
    for step in range(steps):
        hangs = step == at and rank == culprit
        if hangs and kind in ALONE:
            ALONE[kind]()
        elif hangs:
            time.sleep(FOREVER_S)
        if model is not None:
            model(torch.ones(2, 4)).sum().backward()
        elif kind == "pipeline":
            if rank:
                dist.recv(torch.ones(1), rank - 1)
            if rank < world - 1:
                dist.send(torch.ones(1), rank + 1)
        else:
            dist.all_reduce(torch.ones(2), group=mine)
            dist.all_reduce(torch.ones(3))
        rdzv.progress(step=step)


def main() -> None:
    dist.init_process_group("gloo")
    hangs = sys.argv[1:]
    if restart < len(hangs):
        kind, culprit, at = hangs[restart].split(":")
        train(kind, int(culprit), int(at), 10_000_000)
    train("none", -1, -1, 5)
    with rdzv.phase("checkpoint", timeout=1000):
        time.sleep(float(os.environ["CHECKPOINT_S"]))
    rdzv.progress(done=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
