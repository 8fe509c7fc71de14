"""How the workers of a self-test share their results, and report them to their launchers."""

from __future__ import annotations

import json
import os
import sys
import zlib
from dataclasses import astuple
from pathlib import Path
from typing import Any, NoReturn

import torch

from rdzv.node.self_test.report import FILES, FOUND_FAULT, Row

Facts = dict[str, Any]


def shared_file(name: str) -> Path:
    """Return one of the files that the launcher shares with its workers."""
    return Path(json.loads(os.environ[FILES])[name])


class Tester:
    """One worker, with a store that all workers reach."""

    def __init__(self, store: Any) -> None:
        self.store = store
        self.node: Facts = json.loads(shared_file("node").read_text())  # what the launcher knows of it
        self.local_rank = int(os.environ["LOCAL_RANK"])
        self.rank = int(os.environ["RANK"])
        self.size = int(os.environ["WORLD_SIZE"])

    def share(self, name: str, value: Facts) -> list[Facts]:
        """Return the value of each worker, by rank. Rank 0 collects them, so the calls grow with the ranks only."""
        key = f"{os.environ['RENDEZVOUSD_ROUND']}/{name}"
        self.store.set(f"{key}/{self.rank}", json.dumps({**value, "local_rank": self.local_rank}))
        if self.rank == 0:
            values = [self.store.get(f"{key}/{rank}") for rank in range(self.size)]
            self.store.set(key, zlib.compress(b"[" + b",".join(values) + b"]"))
        found: list[Facts] = json.loads(zlib.decompress(self.store.get(key)))
        return found

    def record(self, row: Row) -> Row:
        if self.local_rank == 0:
            with shared_file("rows").open("a") as file:
                file.write(json.dumps(astuple(row)) + "\n")
        return row

    def end_job(self) -> NoReturn:
        """End the test after a failed step. All workers call this."""
        self.share("recorded", {})  # the first exit stops all workers
        give_up()


def own_device() -> torch.device:
    """Return this worker's GPU, and make it the current one. Raises RuntimeError if it cannot be used."""
    if not torch.cuda.device_count():
        return torch.device("cpu")
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.cuda.set_device(device)
    return device


def backend_of(device: torch.device) -> str:
    return "nccl" if device.type == "cuda" else "gloo"


def check_all_reduce(device: torch.device) -> None:
    """Make an all-reduce in the default group. Raises RuntimeError if its result is wrong."""
    rank, size = torch.distributed.get_rank(), torch.distributed.get_world_size()
    numbers = torch.full((1 << 16,), rank % 8 + 1, dtype=torch.int32).to(device)
    torch.distributed.all_reduce(numbers)
    if not numbers.cpu().eq(sum(other % 8 + 1 for other in range(size))).all():
        raise RuntimeError("the all-reduce has a wrong result")


def give_up(text: str = "") -> NoReturn:
    sys.stderr.write(text and f"{text}\n")
    sys.stderr.flush()
    os._exit(FOUND_FAULT)
