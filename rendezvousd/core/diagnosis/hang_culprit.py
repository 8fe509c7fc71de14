"""Find the worker that hangs, from what all workers of a round do.

In synchronous training every worker waits for the one that hangs, and all report the same step. So progress shows that
a round hangs, and other evidence shows which worker is the reason. `find_culprit` asks its witnesses in this order, and
the first one that can tell the workers apart decides:

1. process state: a worker is stopped by a signal, or in uninterruptible sleep
2. Flight Recorder: a worker has called fewer collectives of a group, and waits in none
3. stacks: a worker is not in a collective, and others are
4. Flight Recorder: workers wait in different collectives
5. stacks: few workers are at another place than the others, and have no collective pending

On a GPU a collective returns before it has run. A worker then waits wherever it next reads a result, so its stack does
not show whether it waits.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence

from msgspec import Struct

from rendezvousd.common.model import FRAMES, Collective, WorkerEvidence
from rendezvousd.common.waits import GIL

# The names of the process group of all workers. Each worker belongs to it, also if its recorder has no entry of it.
WORLD = ("0", "0 nccl")
ON_GPU = " nccl"  # the end of the name of a group whose collectives run on GPUs
STOPPED, UNINTERRUPTIBLE, TRACED = "T", "D", "t"  # process states


class Culprit(Struct, frozen=True):
    """The workers that are the reason for a hang. `why` says what distinguishes them from the others, for people."""

    workers: tuple[WorkerEvidence, ...]  # empty: no worker is to blame
    why: str


def is_complete(workers: Sequence[WorkerEvidence]) -> bool:
    """Return whether the evidence shows for each worker whether it waits in a collective. Otherwise a second hang check
    may show more."""
    if _are_on_gpus(workers):
        return all(it.answers or it.waits_for == GIL for it in workers)
    return all(it.is_known for it in workers)


def _are_on_gpus(workers: Sequence[WorkerEvidence]) -> bool:
    return any(call.group.endswith(ON_GPU) for it in workers for call in it.collectives)


def find_culprit(workers: Sequence[WorkerEvidence]) -> Culprit | None:
    """Return which workers hang, or a Culprit without workers if they cannot be told apart. None: a debugger holds a
    worker, which is no hang."""
    if any(it.process_state == TRACED for it in workers):
        return None
    on_gpus = _are_on_gpus(workers)
    # If only its stack is known, a worker on a GPU may wait or not.
    telling = [it for it in workers if it.answers or not it.stack] if on_gpus else workers
    if (found := _process_state(workers)) is not None:
        return found
    for witness in (_missing_collective, _outside_collectives, _different_collectives, _other_place):
        if (found := witness(telling)) is not None:
            return found
    holders = tuple(it for it in workers if it.waits_for == GIL)
    if 0 < 2 * len(holders) <= len(workers) and all(it.has_pending or it in holders for it in workers):
        return Culprit(holders, "it holds the GIL, and all others wait in a collective")
    places = Counter(it.place for it in workers if it.place)
    if (on_gpus or len(places) > 1) and any(it.has_pending for it in workers):
        return Culprit((), "workers wait in collectives, and it is not known which one is the reason")
    if not places:
        return Culprit((), "it is unknown what the workers do; call rdzv.progress() on every rank, or install py-spy")
    return Culprit((), f"all workers are at {places.most_common(1)[0][0]}")


def _process_state(workers: Sequence[WorkerEvidence]) -> Culprit | None:
    for state, text in (
        (STOPPED, "stopped by a signal (process state T)"),
        (UNINTERRUPTIBLE, "in uninterruptible sleep, usually because of a disk or a file server (process state D)"),
    ):
        if found := tuple(it for it in workers if it.process_state == state):
            return Culprit(found, text)
    return None


def _missing_collective(workers: Sequence[WorkerEvidence]) -> Culprit | None:
    """Blame the workers that have called fewer collectives of a process group than their peers, and wait in none. None:
    there are no such workers."""
    behind: dict[int, WorkerEvidence] = {}
    missing = ""
    for group, calls in _by_group(workers).items():
        newest = max(calls.values(), key=lambda it: it.number)
        for it in workers:
            called = calls.get(it.rank)
            if called is None and (group not in WORLD or not it.answers):
                continue  # it may not belong to this group
            if (called is None or called.number < newest.number) and not it.waits:
                behind[it.rank] = it
                missing = newest.name
    if not behind:
        return None
    return Culprit(tuple(behind.values()), f"others wait in {missing} (Flight Recorder)")


def _outside_collectives(workers: Sequence[WorkerEvidence]) -> Culprit | None:
    """Blame the workers that do something else while others wait in a collective. If all that answer wait, blame the
    few that do not answer. None: this evidence singles out no worker."""
    if not any(it.waits for it in workers):
        return None
    if found := tuple(it for it in workers if it.is_known and not it.waits):
        return Culprit(found, "others wait in a collective (stacks)")
    unknown = tuple(it for it in workers if not it.is_known)
    if 0 < 2 * len(unknown) <= len(workers):  # if most do not answer, their hosts are only slow
        return Culprit(unknown, "no answer, and all others wait in a collective")
    return None


def _different_collectives(workers: Sequence[WorkerEvidence]) -> Culprit | None:
    """Blame the workers that wait in another collective than most of their process group, or all of them if there is no
    majority. None: all wait in the same one."""
    for calls in _by_group(workers).values():
        number = max(it.number for it in calls.values())
        ranks = defaultdict(list)
        for rank, it in calls.items():
            if it.pending and it.number == number:
                ranks[it.name].append(rank)
        if len(ranks) < 2:
            continue
        names = sorted(ranks, key=lambda name: len(ranks[name]))
        fewest, most = len(ranks[names[0]]), len(ranks[names[-1]])
        blamed = [rank for name in names if len(ranks[name]) == fewest or fewest == most for rank in ranks[name]]
        text = f"called {names[0]}, others {names[-1]}" if fewest < most else f"called {' and '.join(names)}"
        return Culprit(tuple(it for it in workers if it.rank in blamed), f"{text} (Flight Recorder)")
    return None


def _other_place(workers: Sequence[WorkerEvidence]) -> Culprit | None:
    """Blame the workers with the rarest stack, unless they wait in a collective or another stack is as rare. None: the
    stacks single out no worker."""
    places = defaultdict(list)
    for it in workers:
        if it.stack:
            places[it.stack[:FRAMES]].append(it)
    if len(places) < 2:
        return None
    groups = sorted(places.values(), key=len)
    if len(groups[0]) == len(groups[1]) or any(it.has_pending for it in groups[0]):
        return None
    return Culprit(tuple(groups[0]), f"others are at {groups[-1][0].place} (stacks)")


def _by_group(workers: Sequence[WorkerEvidence]) -> dict[str, dict[int, Collective]]:
    """Return the last collective of each worker, by process group and rank."""
    groups: dict[str, dict[int, Collective]] = defaultdict(dict)
    for it in workers:
        for call in it.collectives:
            groups[call.group][it.rank] = call
    return groups
