"""The Trainer before Transformers 5.2, whose loop is one method with its position and its loss in local variables."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from types import FrameType
from typing import Any

from rdzv.compat import frames
from rdzv.integrations.transformers.private import OF_OLD_LOOP, OLD_NAMES, OLD_SKIPPED, OLD_STEP

_EPOCH, _BATCHES, _IN_EPOCH, _LOSS = OF_OLD_LOOP


def is_old(trainer: object) -> bool:
    return not hasattr(trainer, "_init_training_state")


def running_loop() -> FrameType | None:
    """Return the frame of the loop that has made this call. A subclass may have a copy of that method."""
    return next((it for it in frames.stack() if {*OF_OLD_LOOP} <= {*frames.variables_of(it)}), None)


class OldLoop:
    """Gives an adapter what later versions have as methods and attributes. Make it in `on_train_begin`."""

    def __init__(self, frame: FrameType, trainer: Any, stack: ExitStack, finish: Callable[[], None]) -> None:
        """`finish` is called once, when the last epoch has ended."""
        self._frame, self._trainer, self._finish = frame, trainer, [finish]
        OLD_NAMES.wrap(stack, trainer, "get_batch_samples", self._fetch)
        OLD_NAMES.wrap(stack, trainer, "_load_best_model", self._load_best)
        OLD_NAMES.wrap(stack, trainer, "store_flos", self._store_flos)

    @property
    def loss(self) -> Any:
        """The sum since the last line of the log, as a tensor."""
        return frames.locals_of(self._frame)[_LOSS]

    def move(self, choose: Callable[[int, int, int], tuple[int, int]]) -> None:
        """`choose` gets the first epoch, its skipped batches and the steps of an epoch, and returns the first two."""
        epoch, batches = choose(*(frames.locals_of(self._frame)[it] for it in (_EPOCH, _BATCHES, _IN_EPOCH)))
        frames.assign(self._frame, {_EPOCH: epoch, _BATCHES: batches})

    def _fetch(self, stock: Callable[..., Any], *more: Any, **named: Any) -> Any:
        """Some versions count a resumed epoch from 0, and then miss the update after a short last step."""
        if skipped := frames.locals_of(self._frame).get(OLD_SKIPPED):
            frames.assign(self._frame, {OLD_STEP: skipped - 1, OLD_SKIPPED: 0})
        return stock(*more, **named)

    def _load_best(self, stock: Callable[[], None]) -> None:
        self._note_caller()
        if self._trainer.state.best_model_checkpoint is not None:
            stock()

    def _store_flos(self, stock: Callable[[], None]) -> None:
        self._note_caller()
        stock()

    def _note_caller(self) -> None:
        if self._finish and frames.caller(2) is self._frame:
            self._finish.pop()()
