"""Where a boundary of a loop is, and whether the script has loaded a later state by itself. Pure."""

from __future__ import annotations

import re
import sys
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import count
from typing import NamedTuple


def range_in(iterable: object) -> range | None:
    """Return a range, the one in a progress bar of tqdm, or what is left of an `itertools.count`."""
    if type(iterable) is count and (numbers := re.fullmatch(r"count\((-?\d+)(?:, ([1-9]\d*))?\)", repr(iterable))):
        return range(int(numbers[1]), sys.maxsize, int(numbers[2] or 1))
    found = getattr(iterable, "iterable", None) if type(iterable).__module__.startswith("tqdm.") else iterable
    return found if isinstance(found, range) else None


@dataclass(kw_only=True)
class LoopPlace:
    """The place of one rank. Rescues have these fields."""

    epoch: int = 0  # the number of earlier items of `rdzv.epochs()`
    epoch_item: int | None = None  # None: it is no integer
    passes: int = 0  # earlier calls of `rdzv.batches()` with an update
    earlier: list[bool] = field(default_factory=list)  # for each earlier pass of this epoch: whether it has one
    index: int = 0  # of the next batch
    span: int = 1  # the most batches of a step so far
    length: int | None = None  # of its pass
    start: int | None = None  # of its pass, if that is a range
    updates: int = 0  # calls of the busiest optimizer, with those before a checkpoint that the script had loaded
    reads_model: bool = False  # the beginning of the epoch's body uses the model

    def index_at(
        self, length: int | None, sizes: tuple[int, int], cut: Cut | None = None, *, may_have_been_cut: bool = False
    ) -> int:
        """Return the batch at which a pass of this length goes on. `sizes`: of the saved world, and of this one.

        `may_have_been_cut`: the saved pass may have begun at a checkpoint that this round has not loaded.
        """
        if not length or not self.length or self.start is not None:
            return self.index
        if sizes[0] == sizes[1]:  # the script may skip the batches before its own checkpoint
            has_grown = length > self.length and not may_have_been_cut
            return self.index if has_grown else max(0, self.index + length - self.length)
        index = self.index
        old_length = self.length
        if cut is not None and (since := cut.steps * self.span) <= index:
            rest = old_length - index + since
            is_whole = not cut.has_other_data and _is_resized(old_length, length, sizes)
            if rest and _is_resized(rest, length, sizes) and not is_whole:
                index = since
                old_length = rest
        if length == old_length:
            return index
        return min(index * length // old_length, index * sizes[0] // sizes[1]) // self.span * self.span


class Cut(NamedTuple):
    """The script has loaded a checkpoint from before the boundary, and may have left out the batches up to there."""

    steps: int  # from that checkpoint to the boundary
    has_other_data: bool


def _is_resized(old_length: int, length: int, sizes: tuple[int, int]) -> bool:
    """Return whether two passes may have the same samples. The script may keep its global batch."""
    return length == old_length or abs(length * sizes[1] - old_length * sizes[0]) < max(sizes)


@dataclass(frozen=True, kw_only=True)
class Loaded:
    """What shows how far the state is that the script has loaded."""

    step: int | None  # at which this training has saved these weights. None: it has not
    updates: int  # that its optimizers have counted
    start: int | None  # of the range of its outermost loop
    taken: dict[str, int] = field(default_factory=dict)  # from each iterator, up to that `step`
    is_finite: bool = True

    @property
    def is_checkpoint(self) -> bool:
        """It may also be that of another run, with which each round of a fine-tuning begins."""
        return bool(self.step or self.updates) or (self.start or 0) > 1

    def marks(self) -> list[int | None]:
        return [self.step, self.updates, self.start]

    def is_behind(self, marks: list[int | None] | None) -> bool:
        """Return whether the round with these `marks` may have begun with a later checkpoint."""
        return marks is None or any((then or 0) > (now or 0) for then, now in zip(marks, self.marks(), strict=True))

    def is_new(self, marks: list[int | None] | None) -> bool:
        """Return whether this training has saved it since the beginning of the round with these `marks`.
        None: they are not stored, so any checkpoint counts as new."""
        return self.is_checkpoint if marks is None else self.marks() != marks and self.step != 0


class Winner(Enum):
    SNAPSHOT = auto()
    CHECKPOINT = auto()
    NEITHER = auto()  # the job ends


def winner(
    loaded: Loaded, place: LoopPlace, step: int, *, has_epochs: bool, is_new: bool, is_cut: bool, is_exact: bool
) -> Winner:
    """Return whether the loop goes on from the state that the script has loaded, or from the boundary of this step.

    `is_cut`: the script has other data than at the boundary, or adds another number to the loop's index. `is_exact`:
    the snapshot has all state, and is of this script and size.

    Rule "One step": Weights and data come from the same step. A checkpoint that the script has loaded wins if it is
    further than the snapshot, or if the script has moved its position by it. It wins a tie only at the start of its
    epoch, or against a snapshot that is not exact. One that is not finite never wins.
    Why: A resume restores only what the training has changed, and takes back nothing that the script has loaded.
    Checked in tests/rescue/unit/worker/drivers/loop/test_own_checkpoints.py.
    """
    own = place.epoch_item if has_epochs else None if place.start is None else place.start + place.index
    starts_later = loaded.start is not None and own is not None and loaded.start > own
    starts_there = is_new and own is not None and loaded.start == own and not (has_epochs and place.index)
    has_moved = starts_later or (is_new and is_cut)
    if not loaded.is_finite:
        return Winner.NEITHER if has_moved else Winner.SNAPSHOT
    is_at_start = starts_there and not any(place.earlier)
    lead = loaded.updates - max(1, place.updates) if loaded.step is None else loaded.step - step
    wins_tie = not is_exact or (has_epochs and is_at_start)
    is_as_far = lead > 0 or (lead == 0 and wins_tie) or (lead < 0 and loaded.step is None and is_at_start)
    return Winner.CHECKPOINT if is_as_far or has_moved else Winner.SNAPSHOT
