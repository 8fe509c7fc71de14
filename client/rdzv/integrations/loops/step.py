"""What a rescue knows of its step. It has the batch numbers of its writer, and all else is the same on all ranks."""

from __future__ import annotations

import re
import sys
from dataclasses import dataclass, field
from itertools import count
from typing import Any


def range_in(iterable: object) -> range | None:
    """Return a range, the one in a progress bar of tqdm, or what is left of an `itertools.count`."""
    if type(iterable) is count and (numbers := re.fullmatch(r"count\((-?\d+)(?:, ([1-9]\d*))?\)", repr(iterable))):
        return range(int(numbers[1]), sys.maxsize, int(numbers[2] or 1))
    found = getattr(iterable, "iterable", None) if type(iterable).__module__.startswith("tqdm.") else iterable
    return found if isinstance(found, range) else None


@dataclass(kw_only=True)
class Step:
    """The batches up to an update, and the rest of the loop's body, its *tail*. Rescues have these fields."""

    size: int  # of the world
    epoch: int  # the number of earlier items of `rdzv.epochs()`
    epoch_item: int | None  # None: it is no integer
    passes: int  # earlier calls of `rdzv.batches()` with an update
    epoch_began: list[Any]  # of each rank
    pass_began: list[Any]
    first: int  # the index of its first batch
    last: int = 0
    span: int = 1  # the most batches of a step so far
    length: int | None = None  # of its pass
    start: int | None = None  # of its pass, if that is a range
    ends_pass: bool = False
    updates: int = 0  # calls of optimizers before its snapshot. 0: that was taken at the end of the tail
    scalers: list[Any] = field(default_factory=list)  # for each call: None, or a GradScaler's state and its verdict
    # The snapshot has this large state as the tail changed it before an evaluation, a save or an exception.
    changed: list[str] = field(default_factory=list)
    was_left: bool = False  # the script has left the pass in its tail
    has_ended: bool = False  # the snapshot has the whole tail
    rates: list[float] = field(default_factory=list)  # the learning rates after the tail
    counters: dict[str, Any] = field(default_factory=dict)  # the step and the schedulers after the tail
    settings: list[dict[str, Any]] = field(default_factory=list)  # of the optimizer's groups after the tail
    values: list[Any] | None = None  # of each rank after the tail, as far as they could depend on a loss

    def is_before(self, steps: range) -> bool:
        """Return whether a loop over this range has left out more than the items up to this step."""
        return self.start is not None and (steps.start - self.start) // steps.step > self.last + 1

    def first_at(self, length: int | None, size: int) -> int:
        """Return the batch at which the replayed step begins in a pass of this length, at this world size.

        That step trains nothing. So it must end within the part of the epoch that has been trained.
        """
        if size == self.size or not length or not self.length or length == self.length:
            return self.first
        trained = self.last + 1
        if trained == self.length:
            return (length - 1) // self.span * self.span
        trained = min(trained * length // self.length, trained * self.size // size)
        return max(0, trained // self.span - 1) * self.span
