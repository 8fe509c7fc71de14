"""Whether a step of the training counts, is repeated, or has torn the state, and whether it waits for other ranks.

This module needs no torch.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, IntEnum, auto

# How long ranks wait for one that is alive and elsewhere. It may be slow, or it may be waiting for them: in a
# collective, in `recv`, or for a file.
SHORT_S, LONG_S, LONGEST_S = 0.5, 10.0, 120.0


class Point(IntEnum):
    """Where a rank is. At the first three it waits for the others, to exchange the values of all ranks."""

    BASE = auto()  # it has got the whole state
    BEGIN = auto()  # of a step
    COMMIT = auto()  # its optimizers are about to change parameters
    ELSEWHERE = auto()
    END = auto()  # it makes no more steps in this process group


@dataclass(frozen=True, slots=True)
class Place:
    """What a rank reports to all others."""

    point: Point
    step: int
    waited_s: float = 0.0
    has_met: bool = False  # it is in a step that has had a collective
    collectives: Mapping[int, int] = field(default_factory=dict)  # that it has begun, by process group


class Verdict(Enum):
    MET = auto()  # all ranks have the values of all
    AGAIN = auto()  # ranks that wait go on waiting
    WAIVED = auto()  # the step begins without an exchange
    APART = auto()  # the ranks make different steps, and no longer wait for each other


def meet(places: Sequence[Place]) -> Verdict:
    """Decide on the reports of all ranks."""
    waiting = [it for it in places if it.point is not Point.ELSEWHERE]
    points = {(it.point, it.step) for it in waiting}
    if not points:
        return Verdict.AGAIN
    if len(points) > 1 or waiting[0].point is Point.END:
        return Verdict.APART
    if len(waiting) == len(places):
        return Verdict.MET
    if waiting[0].point is Point.BASE:
        return Verdict.AGAIN
    waited_s = max(it.waited_s for it in waiting)
    if waiting[0].point is Point.BEGIN:  # a rank may evaluate for hours, and the commit point sends the values again
        return Verdict.WAIVED if waited_s >= SHORT_S else Verdict.AGAIN
    is_awaited = _is_awaited(waiting, [it for it in places if it.point is Point.ELSEWHERE])
    if all(it.has_met for it in places):  # the script's own collectives show that the ranks make this step together
        patience_s = LONG_S if is_awaited else LONGEST_S  # that collective may belong to another thread
    else:
        patience_s = SHORT_S if is_awaited else LONG_S
    return Verdict.APART if waited_s >= patience_s else Verdict.AGAIN


def _is_awaited(waiting: Iterable[Place], others: Iterable[Place]) -> bool:
    """Return whether another rank has begun a collective that a waiting one has not."""
    least: dict[int, int] = {}
    for place in waiting:
        for group, count in place.collectives.items():
            least[group] = min(count, least.get(group, count))
    return any(count > least.get(group, count) for it in others for group, count in it.collectives.items())


class Outcome(Enum):
    """What becomes of a step that an exception has ended."""

    REPEATED = auto()  # no optimizer has begun, so the step is undone
    COUNTS = auto()  # all its optimizers have ended
    TORN = auto()  # the state must come from another worker, or from a checkpoint


class Commit:
    """Follows the optimizers of a state, by name, through its steps."""

    def __init__(self) -> None:
        self.is_whole = True  # False: a change was interrupted
        self.is_cut = False  # the last step counts, but has not reached the end of its block
        self._optimizers: frozenset[str] = frozenset()
        self._begun = 0
        self._is_skipped = False
        self._ended: list[str] = []  # in the present step
        self._known: set[tuple[str, ...]] = set()  # the optimizers of finished steps, in their order

    @property
    def has_changed(self) -> bool:
        """Return whether an optimizer has begun in the present step, or was skipped."""
        return self._begun > 0 or self._is_skipped

    def begin_step(self, optimizers: Iterable[str]) -> None:
        self._optimizers, self._begun, self._ended = frozenset(optimizers), 0, []
        self._is_skipped = False

    def skip_change(self) -> None:
        """Record that a GradScaler has skipped the optimizers. The rest of the block changes the state as usual."""
        self._is_skipped = True

    def begin_change(self) -> None:
        """Record that an optimizer is about to change parameters."""
        self._begun += 1

    def end_change(self, optimizer: str) -> None:
        if optimizer in self._optimizers:
            self._ended.append(optimizer)

    def finish_step(self) -> None:
        """Record that the step has reached the end of its block."""
        self._known.add(tuple(self._ended))
        self._optimizers, self.is_cut = frozenset(), False

    def break_step(self) -> Outcome:
        """Decide on a step that has not reached the end of its block."""
        outcome = self._outcome()
        self._optimizers = frozenset()
        if outcome is Outcome.COUNTS:
            self.is_cut = True
        elif outcome is Outcome.TORN:
            self.is_whole = False
        return outcome

    def _outcome(self) -> Outcome:
        if not self._begun:
            return Outcome.COUNTS if self._is_skipped else Outcome.REPEATED
        ended = tuple(self._ended)
        if self._begun != len(ended) or any(len(it) > len(ended) and it[: len(ended)] == ended for it in self._known):
            return Outcome.TORN
        if self._optimizers <= set(ended):
            return Outcome.COUNTS
        # An optimizer that has never made a step may have been next.
        are_all_known = self._optimizers <= {name for it in self._known for name in it}
        return Outcome.COUNTS if are_all_known and ended in self._known else Outcome.TORN
