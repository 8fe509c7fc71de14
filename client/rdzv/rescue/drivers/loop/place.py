"""Where a boundary of a loop is, and whether the script has loaded a later state by itself. Pure."""

from __future__ import annotations

import re
import sys
from dataclasses import dataclass, field
from itertools import count

REPEATED_MAX = 2  # steps that are repeated to reach the script's own checkpoint, which lacks the random state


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
    updates: int = 0  # calls of optimizers, with those before a checkpoint that the script had loaded
    reads_model: bool = False  # the beginning of the epoch's body uses the model

    def index_at(self, length: int | None, sizes: tuple[int, int]) -> int:
        """Return the batch at which a pass of this length goes on. `sizes`: of the saved world, and of this one."""
        if not length or not self.length or length == self.length or self.start is not None:
            return self.index
        if sizes[0] == sizes[1]:  # the script skips batches after its own checkpoint
            return max(0, self.index + length - self.length)
        return min(self.index * length // self.length, self.index * sizes[0] // sizes[1]) // self.span * self.span


@dataclass(frozen=True, kw_only=True)
class Loaded:
    """What shows how far the state is that the script has loaded."""

    step: int | None  # at which this training has saved these weights. None: it has not
    updates: int  # that its optimizers have counted
    start: int | None  # of the range of its outermost loop
    taken: dict[str, int] = field(default_factory=dict)  # from each iterator, up to that `step`


def is_later(loaded: Loaded, place: LoopPlace, step: int, *, has_epochs: bool, unsaved_steps: int = 0) -> bool:
    """Return whether the script's own state wins over the boundary of this step.

    A checkpoint of the next steps does not if the loop's range can begin earlier: those steps lead to that very state.
    The same holds for one within the `unsaved_steps` after the boundary, and there also if it has only the weights.
    """
    own = place.epoch_item if has_epochs else None if place.start is None else place.start + place.index
    starts_later = loaded.start is not None and own is not None and loaded.start > own
    can_go_back = (loaded.start is not None and own is not None) or loaded.updates < place.updates
    if loaded.step is not None and unsaved_steps and can_go_back:
        return loaded.step > step + unsaved_steps + REPEATED_MAX
    if loaded.step is not None:
        return loaded.step > step + REPEATED_MAX * starts_later
    if starts_later and unsaved_steps and not has_epochs and loaded.updates < place.updates:  # not by `torch.save`
        return _batches_ahead(loaded, place) > (unsaved_steps + REPEATED_MAX) * place.span
    return starts_later or loaded.updates > place.updates


def _batches_ahead(loaded: Loaded, place: LoopPlace) -> int:
    """Return how far after the boundary the range of a loop without epochs now begins. 0: it is no range."""
    return 0 if loaded.start is None or place.start is None else loaded.start - place.start - place.index


def may_be_later(loaded: Loaded, place: LoopPlace, step: int, *, has_epochs: bool) -> bool:
    """Return whether the script's own state may have changes that the boundary of this step has not had yet."""
    if loaded.step is not None:
        return loaded.step >= step
    return loaded.updates >= max(1, place.updates) or (not has_epochs and _batches_ahead(loaded, place) > 0)
