"""Read the count of steps that an optimizer keeps itself. Unlike ours, it goes on after a resume from a checkpoint."""

from __future__ import annotations

import contextlib
import sys
import zlib
from typing import Any, Final

from rdzv.page.layout import FIRST_STEPS, OptimizerWord

# plain numbers, because an enum's members take longer to use as an index
_UPDATES: Final = int(OptimizerWord.UPDATES)
_SEEN: Final = int(OptimizerWord.SEEN)


class OwnCount:
    """Follows one optimizer of a round, and writes its words.

    The count is read once, because that may wait for a GPU. It is not read at the first update, because torch's
    checkpoints make one before they load the state.
    """

    def __init__(self, words: memoryview[int]) -> None:
        self._words = words
        self._state_id = 0
        self._updates = 0
        self._is_over = False

    def note_update(self, owner: Any, optimizer: Any, count: int) -> None:
        """`owner`: the optimizer, or its engine. `count`: the steps of this round."""
        if self._is_over:
            return
        words = self._words
        state_id = id(getattr(owner, "state", None))
        is_loaded = state_id != self._state_id  # load_state_dict replaces that mapping
        if is_captured() or (is_loaded and self._updates >= FIRST_STEPS):
            words[OptimizerWord.DIGEST] = 0  # we can no longer follow its count, and a replay calls no hook
            self._is_over = True
            return
        self._state_id = state_id
        self._updates = 1 if is_loaded else self._updates + 1
        words[_UPDATES] = self._updates
        words[_SEEN] = count
        if self._updates == FIRST_STEPS:
            with contextlib.suppress(Exception):  # an optimizer may keep anything, and must not fail because of us
                own = _count_of(optimizer) if owner is optimizer else int(owner.global_steps) + 1
                words[OptimizerWord.BEGAN] = max(0, own - self._updates) + 1
                words[OptimizerWord.DIGEST] = _digest(optimizer)


def is_captured() -> bool:
    """Return whether the calling thread captures a CUDA graph."""
    cuda = sys.modules.get("torch.cuda")
    return cuda is not None and cuda.is_initialized() and bool(cuda.is_current_stream_capturing())


def _count_of(optimizer: Any) -> int:
    """Raises StopIteration if the optimizer keeps no count, as SGD does."""
    groups = optimizer.param_groups
    states = (optimizer.state.get(parameter, {}) for group in groups for parameter in group["params"])
    holders = (holder for source in (states, groups) for holder in source)  # Apex counts in its groups
    return int(next(holder["step"] for holder in holders if "step" in holder))


def _digest(optimizer: Any) -> int:
    """Return a positive number that is equal for the same optimizer in each round."""
    shapes = [[tuple(parameter.shape) for parameter in group["params"]] for group in optimizer.param_groups]
    return 1 + zlib.crc32(f"{type(optimizer).__name__}{shapes}".encode())
