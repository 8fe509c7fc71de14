"""Faults on purpose: `--chaos kill-worker=30s,kill-node=5m` tests whether a job survives them.

This is off by default. It prints one line when it starts and one for each fault.
"""

from __future__ import annotations

import heapq
import random
import signal
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from rendezvousd.common.values import parse_duration

if TYPE_CHECKING:
    from typing import Literal, TypeAlias

    Kind: TypeAlias = Literal["kill-worker", "stop-worker", "kill-node"]

KINDS: tuple[Kind, ...] = ("kill-worker", "stop-worker", "kill-node")
MEAN_MIN_S = 0.1
MEAN_MAX_S = 30 * 86400.0
LAST_LINE_S = 0.2  # for the last line of a launcher that is about to kill itself
SEED_MAX = 2**31 - 1
_EXPECTED = "expected kill-worker=TIME, stop-worker=TIME, kill-node=TIME, or seed=N, like kill-worker=30s,kill-node=5m"


@dataclass(frozen=True, slots=True)
class Chaos:
    """The kinds of faults and their average intervals."""

    means: tuple[tuple[Kind, float], ...]  # in seconds; each kind once
    seed: int | None = None  # None: random

    def describe(self) -> str:
        return ", ".join(f"{kind} every {mean_s:g} s" for kind, mean_s in self.means)


@dataclass(frozen=True, slots=True)
class PlannedFault:
    at_s: float  # since the start of --chaos
    kind: Kind
    pick: float  # 0 to 1: selects one of the possible targets


def parse_chaos(text: str) -> Chaos:
    """Parse the value of --chaos. Raises ValueError with a text that names the value."""
    means: dict[Kind, float] = {}
    seed: int | None = None
    for part in text.split(","):
        name, _, value = (text.strip() for text in part.partition("="))
        kind = next((kind for kind in KINDS if kind == name), None)
        if kind in means or (name == "seed" and seed is not None):
            raise ValueError(f"{name} is given twice")
        if name == "seed":
            seed = _seed(value)
        elif kind is not None:
            means[kind] = _duration(name, value)
        else:
            raise ValueError(f"{part!r} is unknown; {_EXPECTED}")
    if not means:
        raise ValueError(f"no fault is given; {_EXPECTED}")
    return Chaos(tuple(means.items()), seed)


def schedule(chaos: Chaos, seed: int) -> Iterator[PlannedFault]:
    """Yield all faults in their order, without end. A seed always yields the same ones. The intervals of each kind are
    exponential, so the time since the last fault does not predict the next one."""
    chance = random.Random(seed)
    means = dict(chaos.means)
    due = [(chance.expovariate(1 / mean_s), kind) for kind, mean_s in means.items()]
    heapq.heapify(due)
    while True:
        at_s, kind = due[0]
        yield PlannedFault(at_s, kind, chance.random())
        heapq.heapreplace(due, (at_s + chance.expovariate(1 / means[kind]), kind))


class Victims(Protocol):
    """The possible targets; a Supervisor."""

    def pids(self) -> dict[int, int]:
        """Return local rank → pid of the running workers."""

    def signal(self, number: int, local_rank: int | None = None) -> None:
        """Send a signal to the worker of this local rank."""


async def run_chaos(
    chaos: Chaos, victims: Victims, log: Callable[[str], None], announce: Callable[[], Awaitable[None]] | None = None
) -> None:
    """Cause the faults until cancelled. Each is printed before it happens. `announce` reports it to the daemon."""
    import asyncio  # not needed to parse a command line

    seed = random.SystemRandom().randint(0, SEED_MAX) if chaos.seed is None else chaos.seed
    log(f"chaos is on: {chaos.describe()} on average, on this node (seed={seed})")
    began_at = asyncio.get_running_loop().time()
    for fault in schedule(chaos, seed):
        await asyncio.sleep(began_at + fault.at_s - asyncio.get_running_loop().time())
        if announce is not None and victims.pids():
            await announce()
        if fault.kind == "kill-node":
            log("chaos: SIGKILL to this launcher")
            await asyncio.sleep(LAST_LINE_S)
            signal.raise_signal(signal.SIGKILL)
        number = signal.SIGKILL if fault.kind == "kill-worker" else signal.SIGSTOP
        ranks = sorted(victims.pids())
        if not ranks:
            log(f"chaos: no worker runs, {number.name} is not sent")
            continue
        local_rank = ranks[int(fault.pick * len(ranks))]
        log(f"chaos: {number.name} to local rank {local_rank}")
        victims.signal(number, local_rank)


def _duration(name: str, text: str) -> float:
    try:
        value_s = parse_duration(text)
    except ValueError:
        value_s = 0.0
    if not MEAN_MIN_S <= value_s <= MEAN_MAX_S:
        raise ValueError(
            f"{name}={text}: expected a time from {MEAN_MIN_S:g}s to {MEAN_MAX_S / 3600:g}h, like 30s or 5m"
        )
    return value_s


def _seed(text: str) -> int:
    if not (text.isascii() and text.isdigit() and len(text) <= 10 and int(text) <= SEED_MAX):
        raise ValueError(f"seed={text}: expected a whole number from 0 to {SEED_MAX}")
    return int(text)
