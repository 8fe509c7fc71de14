"""How a source of batches gets back to its position, and what shows that it is elsewhere. Pure, and without torch."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from enum import Enum
from typing import NamedTuple

FIRST_MARKS = 3  # of a pass, that a position has
LAST_MARKS = 2


class Way(Enum):
    """The values complete the sentence "It was restored ..."."""

    STATE = "by its own state"
    SAMPLER = "by its sampler"
    READING = "by reading it again"


def choose(*, has_state: bool, has_indexes: bool) -> Way:
    """Return the way of a source. `has_indexes`: it is a sequence, or yields one batch for each of a sampler's.

    Rule "One way back": A source gets back to its position by its own state, or else by its sampler, or else by reading
    again. The last two count from the beginning of the pass, so they first undo what the script's checkpoint has moved.
    Why: Each further mechanism that skips drops batches, and the job still succeeds.
    Checked in tests/unit/rescue/data/test_pipelines.py.
    """
    if has_state:
        return Way.STATE
    return Way.SAMPLER if has_indexes else Way.READING


class Mark(NamedTuple):
    """The checksums of one batch. None: it is not known, as for a batch on a GPU, or for the indexes of a stream."""

    content: int | None
    indexes: int | None

    def matches(self, other: Mark) -> bool:
        """Return whether both have the same samples, maybe with another augmentation."""
        return any(own is not None and own == theirs for own, theirs in zip(self, other, strict=True))

    def differs(self, other: Mark) -> bool:
        """Return whether they are known to be different batches."""
        is_comparable = any(None not in pair for pair in zip(self, other, strict=True))
        return is_comparable and not self.matches(other)


class Trail:
    """Compares the batches that a skip passes with the first and the last ones before the failure."""

    def __init__(self, first: Sequence[Mark], last: Sequence[Mark], expected: Mark | None) -> None:
        """`last` precede the position, and `expected` follows it."""
        self.first = first
        self.last = last
        self.expected = expected
        self.begins_elsewhere = False
        self.has_passed = False  # the position
        self.has_met_last = False  # the batches before the position, so the order is the same up to there
        self._count = 0
        self._same_indexes = 0  # among the first batches
        self._recent: deque[Mark] = deque(maxlen=LAST_MARKS + 1)

    def note(self, mark: Mark) -> None:
        """Call this for each batch from the beginning of the pass."""
        if self._count < len(self.first):
            before = self.first[self._count]
            self.begins_elsewhere |= before.differs(mark)
            self._same_indexes += mark.indexes is not None and mark.indexes == before.indexes
        self._count += 1
        self._recent.append(mark)
        self.has_met_last |= all(map(Mark.matches, reversed(self.last), reversed(self._recent)))
        if self.expected is not None and self._ends_with([*self.last, self.expected]):
            self.has_passed = True

    @property
    def has_same_order(self) -> bool:
        """Whether a sampler has begun as before, so that it has a seed."""
        return self._same_indexes > 1 and not self.begins_elsewhere

    @property
    def has_arrived(self) -> bool:
        """Whether a source that begins elsewhere is now at the position."""
        return self._ends_with(self.last)

    def _ends_with(self, marks: Sequence[Mark]) -> bool:
        """A source that begins as before may repeat its batches in each epoch, and equal marks show no place."""
        if not self.begins_elsewhere or len(marks) < LAST_MARKS or len(set(marks)) < len(marks):
            return False
        return all(map(Mark.matches, reversed(marks), reversed(self._recent)))
