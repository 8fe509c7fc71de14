# ruff: noqa: F401 -- names for the excerpts
"""What stands above each Python excerpt of the documentation when it is run."""

import os
from pathlib import Path

import torch.distributed as dist

import rdzv

rank, world_size = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
Path("checkpoint.tmp").touch()


def work(greeting: str) -> str:
    return greeting


def train(step: int) -> float:
    return 1 / (step + 1)


def save(step: int) -> None:
    Path("checkpoint.tmp").write_text(str(step))
