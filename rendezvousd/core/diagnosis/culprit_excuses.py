"""Whether workers without progress only wait for one that is in a long phase (Hang).

A single look cannot show this. A worker in a phase may itself wait for one that hangs, or go on without it. So each
check is compared with the one before.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from immutables import Map
from msgspec import Struct
from msgspec.structs import replace

from rendezvousd.common.model import Collective, WorkerEvidence

# A worker that has made steps between this many pairs of checks is not waited for. One pair proves nothing: its phase
# may have ended between the replies of two nodes.
AHEAD_CHECKS = 2


class AwaitedWorker(Struct, frozen=True):
    """What the last hang check found of a worker in a long phase, such as an evaluation, that the other workers may be
    waiting for. The next check compares it to see whether that worker advances."""

    at: float
    steps: int
    collectives: tuple[Collective, ...]
    stack: tuple[str, ...]
    ahead: int  # checks in a row that found it at a later step
    working: WorkerEvidence | None = None  # its evidence, if that has shown work


def of_this_wait(
    workers: Sequence[WorkerEvidence], before: Mapping[int, AwaitedWorker], now: float
) -> Mapping[int, AwaitedWorker]:
    """Return the entries of `before`, the last hang check's findings by rank, that were made during the present lack of
    progress. Older ones belong to an earlier wait."""
    idle_s = max((it.idle_s for it in workers if it.idle_s >= it.limit_s > 0), default=0.0)
    return {rank: it for rank, it in before.items() if it.at > now - idle_s}


def with_missing(
    workers: Sequence[WorkerEvidence], before: Mapping[int, AwaitedWorker], now: float
) -> list[WorkerEvidence]:
    """Return `workers`, but for a worker whose node has not replied to this hang check, use its evidence from the check
    `before` if that showed it working.

    A long pause has many checks, and a node that writes a checkpoint may be late for one.
    """

    def latest(worker: WorkerEvidence) -> WorkerEvidence:
        last = before.get(worker.rank)
        if worker.pid or last is None or last.working is None:
            return worker
        return replace(last.working, idle_s=last.working.idle_s + now - last.at)

    return [latest(worker) for worker in workers]


def remember(
    workers: Sequence[WorkerEvidence], before: Mapping[int, AwaitedWorker], now: float
) -> Map[int, AwaitedWorker]:
    """Return by rank the present step, collectives and stack of each worker that others may wait for, for the next hang
    check. Each entry counts the checks in a row that have found its worker at a later step."""
    found = {}
    for it in workers:
        if it.is_awaited:
            last = before.get(it.rank)
            ahead = 0 if last is None else last.ahead + (it.steps > last.steps)
            found[it.rank] = AwaitedWorker(now, it.steps, it.collectives, it.stack, ahead, it if it.works else None)
    return Map(found)


def excuse_s(
    workers: Sequence[WorkerEvidence], before: Mapping[int, AwaitedWorker], seen: Mapping[int, AwaitedWorker]
) -> float | None:
    """Return for how many more seconds a round without progress is no hang, because one of `workers` is busy in a long
    phase and has not reached its own limit. None: no worker explains the wait. `before` and `seen`: the results of
    `remember` for the last check and for this one."""
    left_s = [
        it.limit_s - it.idle_s if it.limit_s else float("inf")
        for it in workers
        if it.rank in seen and _works(it, before.get(it.rank), seen[it.rank])
    ]
    return max((it for it in left_s if it > 0), default=None)


def _works(worker: WorkerEvidence, last: AwaitedWorker | None, now: AwaitedWorker) -> bool:
    if now.ahead >= AHEAD_CHECKS:
        return False
    if worker.works:
        return True
    return not worker.waits or last is None or (last.collectives, last.stack) != (now.collectives, now.stack)
