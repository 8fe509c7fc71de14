"""Which faults happen, when, and what must hold after each. Pure: the seed determines everything."""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

# hosted: the launcher of the first node hosts the daemon. moving: any launcher does, with this arbiter.
Backend = Literal["memory", "etcd", "hosted", "moving-etcd", "moving-folder"]

TOGETHER_CHANCE = 0.15  # probability that a second fault begins before the first is over
PAUSE_S = (1.0, 4.0)  # of training without a fault, between two faults
WHOLE_S = 120.0  # from a fault's end until all nodes train together again


@dataclass(frozen=True)
class FaultKind:
    """One kind of fault. All times are seconds."""

    name: str
    hold_s: tuple[float, float]  # how long it lasts
    pause_s: float  # the longest pause in the training that it may cause
    charged: bool = False  # it may make workers fail, so it may use a restart
    backend: Backend | None = None  # None: with all


@dataclass(frozen=True)
class ScheduledFault:
    """One fault of the run."""

    kind: FaultKind
    hold_s: float
    pick: float  # 0 to 1: selects the target


@dataclass(frozen=True)
class ScheduleEntry:
    """After a pause: one fault, or two of which the second begins `apart_s` after the first."""

    pause_s: float
    scheduled_faults: tuple[ScheduledFault, ...]
    apart_s: float = 0.0
    required: bool = False  # a fault that finds no target fails the run


# UNNOTICED_S allows for the pauses of a busy machine, and RESTART_S for a restart that normally takes a second or two.
UNNOTICED_S, RESTART_S, EXEC_S = 5.0, 20.0, 60.0
LEASE_S = 5.0
COLLECTIVE_S = 20.0  # after which a worker gives up on a peer; see training.py

KINDS: tuple[FaultKind, ...] = (
    FaultKind("kill-worker", (0.0, 0.0), EXEC_S, charged=True),
    FaultKind("stop-worker", (1.0, 8.0), 8.0 + RESTART_S, charged=True),
    FaultKind("stall-worker", (COLLECTIVE_S + 8.0, COLLECTIVE_S + 10.0), COLLECTIVE_S + EXEC_S, charged=True),
    FaultKind("kill-launcher", (0.5, 4.0), EXEC_S),
    FaultKind("kill-host", (0.5, 8.0), EXEC_S, backend="hosted"),
    FaultKind("stop-launcher", (2.0, 12.0), LEASE_S + EXEC_S),
    FaultKind("flap-launcher", (9.0, 9.0), EXEC_S),
    FaultKind("kill-zygote", (0.0, 0.0), UNNOTICED_S),
    FaultKind("stop-zygote", (3.0, 6.0), 6.0 + EXEC_S, charged=True),
    FaultKind("kill-spawner", (0.0, 0.0), EXEC_S, charged=True),
    FaultKind("kill-keeper", (0.0, 0.0), EXEC_S, charged=True),
    FaultKind("stop-keeper", (2.0, 6.0), UNNOTICED_S),
    FaultKind("kill-store-server", (0.0, 0.0), EXEC_S),
    FaultKind("stop-store-server", (2.0, 6.0), 6.0 + EXEC_S, charged=True),
    FaultKind("kill-daemon", (0.5, 5.0), UNNOTICED_S),
    FaultKind("stop-daemon", (2.0, 10.0), UNNOTICED_S),
    FaultKind("kill-etcd", (0.5, 5.0), UNNOTICED_S, backend="etcd"),
    FaultKind("stop-etcd", (2.0, 8.0), UNNOTICED_S, backend="etcd"),
    FaultKind("drop-etcd", (2.0, 8.0), UNNOTICED_S, backend="etcd"),
    FaultKind("pull-node", (2.0, 12.0), LEASE_S + EXEC_S),
    FaultKind("drop-node", (2.0, 12.0), LEASE_S + EXEC_S),
    FaultKind("drop-node-in", (2.0, 12.0), LEASE_S + EXEC_S),
    FaultKind("drop-node-out", (2.0, 12.0), LEASE_S + EXEC_S),
    FaultKind("flap-cable", (10.0, 10.0), 10.0 + EXEC_S),
    FaultKind("pull-daemon", (2.0, 10.0), EXEC_S),
    FaultKind("drop-daemon", (2.0, 10.0), EXEC_S),
    FaultKind("drop-daemon-out", (2.0, 10.0), EXEC_S),
    FaultKind("slow-node", (8.0, 12.0), RESTART_S),
    FaultKind("slow-daemon", (8.0, 12.0), RESTART_S),
    FaultKind("full-disk", (3.0, 6.0), 6.0 + EXEC_S, charged=True),
    FaultKind("few-files-launcher", (3.0, 6.0), 6.0 + EXEC_S, charged=True),
    FaultKind("few-files-daemon", (4.0, 8.0), EXEC_S),
    FaultKind("garbage", (4.0, 8.0), UNNOTICED_S),
    FaultKind("idle-connections", (5.0, 8.0), UNNOTICED_S),
)
# These hit the node that hosts a daemon that moves. They are the only faults of such a run.
HOST_KINDS: tuple[FaultKind, ...] = (
    FaultKind("kill-leader", (0.5, 8.0), EXEC_S),
    FaultKind("kill-leader-daemon", (0.0, 0.0), UNNOTICED_S),
    FaultKind("stop-leader-daemon", (1.0, 9.0), UNNOTICED_S),
    FaultKind("stop-leader", (2.0, 11.0), LEASE_S + EXEC_S),
    FaultKind("pull-leader", (2.0, 11.0), LEASE_S + EXEC_S),
    FaultKind("drop-leader-in", (2.0, 11.0), LEASE_S + EXEC_S),
    FaultKind("drop-leader-out", (2.0, 11.0), LEASE_S + EXEC_S),
    FaultKind("part-leader", (6.0, 11.0), LEASE_S + EXEC_S),
)
BY_NAME = {kind.name: kind for kind in (*KINDS, *HOST_KINDS)}


def kinds_of(backend: Backend) -> list[FaultKind]:
    """Return the kinds of faults of a run."""
    return list(HOST_KINDS) if backend.startswith("moving") else [it for it in KINDS if it.backend in (None, backend)]


# The faults of the test suite, each with the seconds that it lasts.
SHORT: dict[Backend, tuple[tuple[str, float], ...]] = {
    "etcd": (
        ("kill-daemon", 1.0),
        ("kill-etcd", 2.0),
        ("drop-daemon", 8.0),
        ("kill-worker", 0.0),
        ("pull-node", 8.0),
    ),
    "memory": (
        ("kill-worker", 0.0),
        ("kill-daemon", 1.0),
        ("drop-node", 8.0),
        ("stop-launcher", 8.0),
        ("kill-store-server", 0.0),
        ("garbage", 3.0),
        ("kill-launcher", 1.0),
    ),
    "hosted": (
        ("kill-host", 1.0),
        ("drop-node", 8.0),
        ("kill-worker", 0.0),
    ),
    "moving-etcd": (("part-leader", 12.0),),
    "moving-folder": (("kill-worker", 0.0), ("kill-leader-daemon", 0.0), ("kill-leader", 8.0)),
}


def short(backend: Backend, seed: int) -> Iterator[ScheduleEntry]:
    """Return the schedule of the test suite: these faults, in this order. Only their targets are random."""
    chance = random.Random(seed)
    for name, hold_s in SHORT[backend]:
        yield ScheduleEntry(1.0, (ScheduledFault(BY_NAME[name], hold_s, chance.random()),), required=True)


def soak(backend: Backend, seed: int) -> Iterator[ScheduleEntry]:
    """Yield an endless schedule: every kind once before any happens again, some of them two at a time."""
    chance = random.Random(seed)
    while True:
        kinds = kinds_of(backend)
        chance.shuffle(kinds)
        while kinds:
            size = 2 if len(kinds) > 1 and chance.random() < TOGETHER_CHANCE else 1
            scheduled_faults = tuple(
                ScheduledFault(kind, chance.uniform(*kind.hold_s), chance.random())
                for kind in (kinds.pop() for _ in range(size))
            )
            yield ScheduleEntry(chance.uniform(*PAUSE_S), scheduled_faults, chance.uniform(0.0, 3.0))
