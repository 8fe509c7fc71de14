"""Read the count of steps that an optimizer keeps itself. Unlike ours, it goes on after a resume from a checkpoint."""

from __future__ import annotations

import contextlib
import os
import zlib
from functools import partial
from typing import Any, Final

from rdzv.page.layout import FIRST_STEPS, OptimizerWord
from rdzv.page.transfers import Transfers

# plain numbers, because an enum's members take longer to use as an index
_UPDATES: Final = int(OptimizerWord.UPDATES)
_SEEN: Final = int(OptimizerWord.SEEN)

COUNTS = Transfers()  # a fused optimizer keeps its count on the GPU
os.register_at_fork(after_in_child=COUNTS.pending.clear)


class OwnCount:
    """Follows one optimizer of a round, and writes its words.

    The count is not taken from the first update, because torch's checkpoints make one before they load the state. It is
    read once, unless a GradScaler leaves it to the optimizer to skip an update. `step()` is then called for a skipped
    one too.
    """

    def __init__(self, words: memoryview[int]) -> None:
        self._words = words
        self._state_id = 0
        self._calls = 0  # of `step()`, since the state was loaded
        self._skipped = 0  # of those calls
        self._is_over = False

    def note_update(self, owner: Any, optimizer: Any, count: int, *, is_captured: bool) -> None:
        """`owner`: the optimizer, or its engine. `count`: the steps of this round."""
        if self._is_over:
            return
        words = self._words
        state_id = id(getattr(owner, "state", None))
        is_loaded = state_id != self._state_id  # load_state_dict replaces that mapping
        if is_captured or (is_loaded and self._calls >= FIRST_STEPS):
            words[OptimizerWord.DIGEST] = 0  # we can no longer follow its count, and a replay calls no hook
            self._is_over = True
            return
        self._state_id = state_id
        self._calls = 1 if is_loaded else self._calls + 1
        words[_UPDATES] = self._calls - self._skipped
        words[_SEEN] = count
        may_skip = hasattr(optimizer, "found_inf")  # GradScaler sets it for the time of the call
        if self._calls == FIRST_STEPS or (may_skip and self._calls > FIRST_STEPS):
            with contextlib.suppress(Exception):  # an optimizer may keep anything, and must not fail because of us
                own = _count_of(optimizer) if owner is optimizer else int(owner.global_steps) + 1
                digest = _digest(optimizer) if self._calls == FIRST_STEPS else 0
                COUNTS.request(own, partial(self._note_count, self._calls, digest, may_skip))

    def _note_count(self, calls: int, digest: int, may_skip: bool, own: int) -> None:
        """Take the optimizer's `own` count after this many `calls`. `digest`: 0, unless it is the first reading."""
        if self._is_over:
            return
        words = self._words
        if digest:
            words[OptimizerWord.BEGAN] = max(0, own - calls) + 1
            words[OptimizerWord.DIGEST] = digest
        if may_skip and words[OptimizerWord.DIGEST]:
            self._skipped = words[OptimizerWord.BEGAN] - 1 + calls - own
            words[_UPDATES] = self._calls - self._skipped


def _count_of(optimizer: Any) -> Any:
    """Return a number or a tensor. Raises StopIteration if the optimizer keeps no count, as SGD does."""
    groups = optimizer.param_groups
    states = (optimizer.state.get(parameter, {}) for group in groups for parameter in group["params"])
    holders = (holder for source in (states, groups) for holder in source)  # Apex counts in its groups
    return next(holder["step"] for holder in holders if "step" in holder)


def _digest(optimizer: Any) -> int:
    """Return a positive number that is equal for the same optimizer in each round."""
    shapes = [[tuple(parameter.shape) for parameter in group["params"]] for group in optimizer.param_groups]
    return 1 + zlib.crc32(f"{type(optimizer).__name__}{shapes}".encode())
