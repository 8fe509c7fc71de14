"""A training loop and its faults, drawn from a seed."""

import random
from dataclasses import dataclass

STEPS = 12
BATCHES = 4  # in an epoch of a loader


@dataclass(frozen=True)
class Kill:
    rank: int
    step: int
    part: float  # of the calls from the beginning of this step to that of the next one


@dataclass(frozen=True)
class Recipe:
    seed: int
    size: int
    recovery: str
    data: str
    loader_processes: int
    optimizer: str
    micro_batches: int
    scheduler: str
    ema: str
    parts: frozenset[str]
    kills: tuple[Kill, ...]  # one in each round
    moves_ranks: bool  # survivors get other ranks, as after the loss of a node


PARTS = (
    *("dropout", "batch norm", "tied weights", "scaler", "clipping", "bare parameter", "second optimizer"),
    *("freezing", "late group", "evaluation", "mean loss", "generator", "python", "numpy", "table", "queue"),
    "zero_grad last",
)


def draw(seed):
    chance = random.Random(seed)
    size = chance.choice([2, 3, 3, 4])
    data = chance.choice(["random", "reader", "loader", "shuffled loader", "kept iterator"])
    steps = sorted(chance.sample(range(1, STEPS - 1), chance.choice([1, 1, 2])))
    return Recipe(
        seed=seed,
        size=size,
        recovery=chance.choice(["inprocess", "inprocess", "process"]),
        data=data,
        loader_processes=chance.choice([0, 0, 0, 2]),
        optimizer=chance.choice(["SGD", "AdamW"]),
        micro_batches=chance.choice([1, 1, 2]),
        scheduler=chance.choice(["", "each step", "each epoch"]),
        ema=chance.choice(["", "module", "object"]),
        parts=frozenset(part for part in PARTS if chance.random() < 0.4),
        kills=tuple(Kill(chance.randrange(size), step, chance.random()) for step in steps),
        moves_ranks=chance.random() < 0.3,
    )
