"""Say where each rank was when its round stalled, and which of the usual mistakes that shows."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from itertools import takewhile

from msgspec import Struct

from rendezvousd.common.model import COLLECTIVE_FILES, WorkerEvidence
from rendezvousd.common.stacks import function_of, is_own
from rendezvousd.common.text import first_few, ranges

PLACES_MAX = 4

BATCHES = "the ranks probably have different numbers of batches, so give each rank the same number"
ONE_RANK = "only rank {rank} calls this collective, so call it on all ranks"
EITHER = "rank {rank} has a different number of batches or an extra collective, so give all ranks the same"
RANK_0 = "if rank 0 needs this long, raise {option}, or do that work before the job"

_BACKWARD = "backward"
_IN_STEP = (_BACKWARD, "_engine_run_backward", "_pre_forward", "pre_forward", "_sync_buffers", "post_backward")
_BARRIERS = ("barrier", "monitored_barrier")
_PAIRED = ("send", "recv")  # their ranks are at different lines by design


class CallSite(Struct, frozen=True):
    """Where a worker is: in which collective or function, and at which line of the user's code."""

    call: str  # the collective, or else the function; empty: unknown
    line: str  # in the user's own code, as "train.py:31"; empty: unknown
    is_in_step: bool  # in the forward or backward pass of DDP or FSDP
    waits: bool


def describe(workers: Sequence[WorkerEvidence], world_size: int, option: str = "--hang-timeout") -> str:
    """Return for people in which call and at which line each rank is, the rarest first, with advice if that shows a
    usual mistake. Empty: the stacks show nothing. `option` sets the limit that has ended the round; empty: the caller
    gives that advice."""
    groups = _by_place(workers)
    if not any(place.line for place in groups) and len({place.call for place in groups} - {""}) < 2:
        return ""
    texts = first_few([_text(place, ranks) for place, ranks in groups.items()], "places", PLACES_MAX)
    is_complete = sum(map(len, groups.values())) == world_size
    has_other_reason = any(worker.loader_pid for worker in workers) or _wait_for_same_call(workers)
    if is_complete and not has_other_reason and (cure := _cure(groups, option)):
        texts.append(cure)
    return "; ".join(texts)


def differ(workers: Sequence[WorkerEvidence]) -> bool:
    """Return whether the stacks show that workers wait in different collectives, or at different lines of the user's
    code."""
    calls = {(place.call, place.line) for place in _by_place(workers) if place.waits and place.call and place.line}
    return len(calls) > 1


def show_different_calls(workers: Sequence[WorkerEvidence]) -> bool:
    """Return whether the stacks prove that workers have called different collectives, and do not merely wait for the
    same one at different lines."""
    return differ(workers) and not _wait_for_same_call(workers)


def _wait_for_same_call(workers: Sequence[WorkerEvidence]) -> bool:
    """Return whether all workers have the same pending collectives, and some wait for them after the call.

    NCCL's calls return at once. A worker then waits at its next use of the GPU, such as a `loss.item()` that only
    rank 0 prints. So its line does not show that it has called another collective. Nor does the number of its
    last call, because the other ranks may have run ahead.
    """
    first, *others = map(_pending, workers)
    has_returned = any(worker.stack and not any(map(_is_collective, worker.stack)) for worker in workers)
    return has_returned and bool(first) and all(other == first for other in others)


def _pending(worker: WorkerEvidence) -> set[tuple[str, str]]:
    return {(call.group, call.name) for call in worker.collectives if call.pending and call.name}


def _by_place(workers: Sequence[WorkerEvidence]) -> dict[CallSite, list[int]]:
    """Group the ranks of `workers` by the call and the line at which they are, the smallest group first. Workers
    without evidence are left out."""
    groups = defaultdict(list)
    for worker in sorted(workers, key=lambda worker: worker.rank):
        if worker.stack or worker.waits:
            groups[_place_of(worker)].append(worker.rank)
    return dict(sorted(groups.items(), key=lambda group: len(group[1])))


def _place_of(worker: WorkerEvidence) -> CallSite:
    inner = list(takewhile(lambda frame: not is_own(frame) or _is_collective(frame), worker.stack))
    functions = [function_of(frame) for frame in inner]
    outside = (frame for frame in worker.stack if "/torch/" not in frame)  # the script may be an installed package
    own = worker.stack[len(inner)] if len(inner) < len(worker.stack) else next(outside, "")
    calls = [function_of(frame) for frame in reversed(inner) if _is_collective(frame)]
    if _BACKWARD in functions:
        calls.insert(0, _BACKWARD)
    calls += [call.name.partition(" ")[0] for call in worker.collectives if call.pending and call.name]
    is_in_step = any(function in _IN_STEP for function in functions)
    if is_in_step:
        calls.append("forward")
    if not worker.waits and function_of(own) != "<module>":
        calls.append(function_of(own))
    line = own.partition(" (")[2].removesuffix(")").rpartition("/")[2]
    return CallSite(calls[0] if calls else "", line, is_in_step, worker.waits or is_in_step)


def _is_collective(frame: str) -> bool:
    return any(file in frame for file in COLLECTIVE_FILES)


def _text(place: CallSite, ranks: list[int]) -> str:
    words = [f"rank {ranks[0]} is" if len(ranks) == 1 else f"ranks {ranges(ranks)} are"]
    if place.call or place.waits:
        words.append(f"in {place.call or 'a collective'}")
    if place.line or len(words) == 1:
        words.append(f"at {place.line or 'an unknown line'}")
    return " ".join(words)


def _cure(groups: dict[CallSite, list[int]], option: str) -> str:
    """Return advice if the call sites of all ranks show a usual mistake, such as uneven numbers of batches or a
    collective that only one rank calls. Empty: they show none."""
    if absent := [ranks for place, ranks in groups.items() if not place.waits]:
        return RANK_0.format(option=option) if option and absent == [[0]] and len(groups) > 1 else ""
    if len(groups) != 2 or not all(place.call for place in groups):
        return ""
    if any(word in place.call for place in groups for word in _PAIRED):
        return ""
    outside = [place for place in groups if not place.is_in_step]
    if len(outside) == 1:
        return _beside_step(outside[0], groups[outside[0]])
    if not all(place.line for place in outside):
        return ""  # one collective may have two names
    alone = sorted((place for place in outside if len(groups[place]) == 1), key=lambda place: place.call in _BARRIERS)
    return _only(alone[0], groups[alone[0]][0]) if alone else ""


def _beside_step(place: CallSite, ranks: list[int]) -> str:
    """Return the advice for a hang in which `ranks` wait at `place` outside a training step, and all others inside one.
    If that is only rank 0, it probably calls an extra collective. Otherwise the ranks probably have different numbers
    of batches."""
    if not place.line:
        return ""
    return _only(place, 0) if ranks == [0] else BATCHES


def _only(place: CallSite, rank: int) -> str:
    """Return the advice for a hang in which only `rank` waits in the collective at `place`. A gather is surely an extra
    call. Any other collective also ends steps and epochs, so the rank may have another number of batches."""
    return (ONE_RANK if "gather" in place.call else EITHER).format(rank=rank)
