"""How a source of batches gets back to its position, and what shows that it is elsewhere. Pure, and without torch."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

FIRST_MARKS = 3  # of a pass, that a position has
LAST_MARKS = 2
SEARCHED = 1024  # batches of a loader beyond the expected one. A search loads each


class Way(Enum):
    """The values complete the sentence "It was restored ..."."""

    STATE = "by its own state"
    SAMPLER = "by its sampler"
    READING = "by reading it again"
    READING_ON = "by reading on from where the script has left it"


class Start(NamedTuple):
    """How an iterator begins in this round, compared with the round that has saved its position."""

    has_checkpoint: bool = False  # the script has loaded its own
    was_advanced: bool = False  # the saved index counts from another checkpoint
    has_other_counters: bool = False
    has_other_item: bool = False  # its first one, or the numbers that it has computed for that

    @property
    def is_advanced(self) -> bool:
        """Whether numbers show that the script has moved it. Another item alone may be due to a missing seed."""
        return self.has_checkpoint and (self.was_advanced or self.has_other_counters)


def choose(*, has_state: bool, has_indexes: bool, start: Start | None = None) -> Way:
    """Return the way of a source. `has_indexes`: it is a sequence, or yields one batch for each of a sampler's.

    Rule "One way back": A source gets back to its position by its own state, or else by its sampler, or else by reading
    again. The last two count from the beginning of the pass, so they first undo what the script's checkpoint has moved.
    An iterator that begins elsewhere cannot go back, so it is only read on from there.
    Why: Each further mechanism that skips drops batches, and the job still succeeds.
    Checked in tests/rescue/unit/worker/data/test_pipelines.py.
    """
    if start is not None and (start.is_advanced or start.has_other_item):
        return Way.READING_ON
    if has_state:
        return Way.STATE
    return Way.SAMPLER if has_indexes else Way.READING


class Outcome(Enum):
    """Where reading on has left an iterator."""

    ARRIVED = auto()
    COUNTED = auto()  # at the saved count with other items, as without a seed
    UNKNOWN = auto()  # neither items nor counters show the position
    MISSED = auto()  # it cannot get there after the script's checkpoint


@dataclass(kw_only=True)
class Search:
    """Decides where the search for the last item of an iterator ends."""

    start: Start
    index: int  # the items that the saving round has read
    due: int | None  # the items since the script's checkpoint. A script may resume only near that
    cursors: Sequence[list[object]]  # of that round: before its first item, after it, and at the position
    has_loader: bool
    has_batches: bool  # otherwise its items may be the values of a schedule
    repeats_last: bool  # the last two items are equal
    _has_passed: bool = False

    def after(self, count: int, cursor: Callable[[], list[object]], *, is_equal: bool) -> Outcome | None:
        """Return None if the search goes on after this many items. `is_equal`: the last one is the saved one."""
        *earlier, saved = self.cursors

        def has_saved_counters() -> bool:
            return saved not in earlier and cursor() == saved

        if count and is_equal:
            is_known = not self.repeats_last or has_saved_counters()
            is_plausible = self.due is None or count > self.due or self.has_batches
            if count in (self.due, self.index) or (is_known and is_plausible):
                return Outcome.ARRIVED
        if count == self.due and self.has_batches and has_saved_counters():
            if self._counts_each_item():
                return Outcome.COUNTED
            self._has_passed = True
        is_far = self.has_loader and self.due is not None and count >= self.due + SEARCHED
        return self._at_limit(has_saved_counters()) if count >= self.index or is_far else None

    def at_end(self) -> Outcome:
        """Return the outcome if the iterator has no further item."""
        return Outcome.MISSED if self.start.has_checkpoint else Outcome.UNKNOWN

    def _at_limit(self, has_saved_counters: bool) -> Outcome:
        is_schedule = not self.has_batches and self.cursors[1] != self.cursors[-1]
        if self.start.has_checkpoint and (is_schedule or (self.due or 0) < 0):
            return Outcome.MISSED
        if has_saved_counters or not (self.start.is_advanced or self._has_passed):
            return Outcome.COUNTED
        return Outcome.UNKNOWN

    def _counts_each_item(self) -> bool:
        """A counter that begins again in each epoch has the same value at several places."""
        pairs = zip(self.cursors[1], self.cursors[-1], strict=False)
        distances = (abs(last - first) for first, last in pairs if type(first) is int and type(last) is int)
        return max(distances, default=0) >= max(1, self.index - 1)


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
        self._count = 0
        self._recent: deque[Mark] = deque(maxlen=LAST_MARKS)

    def note(self, mark: Mark) -> None:
        """Call this for each batch from the beginning of the pass."""
        if self._count < len(self.first):
            self.begins_elsewhere |= self.first[self._count].differs(mark)
        self._count += 1
        self._recent.append(mark)

    @property
    def has_arrived(self) -> bool:
        """Whether a source that begins elsewhere is now at the position.

        One that begins as before may repeat its batches in each epoch, and equal marks show no place.
        """
        if not self.begins_elsewhere or len(self.last) < LAST_MARKS or len(set(self.last)) < len(self.last):
            return False
        return all(map(Mark.matches, reversed(self.last), reversed(self._recent)))
