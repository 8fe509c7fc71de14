"""Whether a rank waits for the others, to exchange the values of all ranks.

This module needs no torch.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, IntEnum, auto

# How long ranks wait for one that is alive and elsewhere. It may be slow, or it may be waiting for them: in a
# collective, in `recv`, or for a file.
SHORT_S, LONG_S, LONGEST_S = 0.5, 10.0, 120.0


class StepPhase(IntEnum):
    """Where a rank is. At the first three it waits for the others, to exchange the values of all ranks."""

    BASE = auto()  # it has got the whole state
    BEGIN = auto()  # of a step
    COMMIT = auto()  # its optimizers are about to change parameters
    ELSEWHERE = auto()
    END = auto()  # it makes no more steps in this process group


@dataclass(frozen=True, slots=True)
class RankPosition:
    """What a rank reports to all others."""

    point: StepPhase
    step: int
    waited_s: float = 0.0
    has_met: bool = False  # it is in a step that has had a collective
    collectives: Mapping[int, int] = field(default_factory=dict)  # that it has begun, by process group


class MeetingResult(Enum):
    MET = auto()  # all ranks have the values of all
    AGAIN = auto()  # ranks that wait go on waiting
    WAIVED = auto()  # the step begins without an exchange
    APART = auto()  # the ranks make different steps, and no longer wait for each other


def meet(places: Sequence[RankPosition]) -> MeetingResult:
    """Decide on the reports of all ranks."""
    waiting = [it for it in places if it.point is not StepPhase.ELSEWHERE]
    points = {(it.point, it.step) for it in waiting}
    if not points:
        return MeetingResult.AGAIN
    if len(points) > 1 or waiting[0].point is StepPhase.END:
        return MeetingResult.APART
    if len(waiting) == len(places):
        return MeetingResult.MET
    if waiting[0].point is StepPhase.BASE:
        return MeetingResult.AGAIN
    waited_s = max(it.waited_s for it in waiting)
    if (
        waiting[0].point is StepPhase.BEGIN
    ):  # a rank may evaluate for hours, and the commit point sends the values again
        return MeetingResult.WAIVED if waited_s >= SHORT_S else MeetingResult.AGAIN
    is_awaited = _is_awaited(waiting, [it for it in places if it.point is StepPhase.ELSEWHERE])
    if all(it.has_met for it in places):  # the script's own collectives show that the ranks make this step together
        patience_s = LONG_S if is_awaited else LONGEST_S  # that collective may belong to another thread
    else:
        patience_s = SHORT_S if is_awaited else LONG_S
    return MeetingResult.APART if waited_s >= patience_s else MeetingResult.AGAIN


def _is_awaited(waiting: Iterable[RankPosition], others: Iterable[RankPosition]) -> bool:
    """Return whether another rank has begun a collective that a waiting one has not."""
    least: dict[int, int] = {}
    for place in waiting:
        for group, count in place.collectives.items():
            least[group] = min(count, least.get(group, count))
    return any(count > least.get(group, count) for it in others for group, count in it.collectives.items())
