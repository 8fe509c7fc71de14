"""`world.step()`: a training step that either happens as a whole, or can be done again as if it had never begun."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from rdzv.api.reporting import note_state
from rdzv.inprocess.tracked_state import tracker_of

if TYPE_CHECKING:
    from types import TracebackType

    from rdzv.state.declared_values import DeclaredValues


class Step:
    """`check` raises an exception if the round is over. `as_break` returns the exception to raise instead of another
    one. rdzv.state.guard decides what becomes of a step that an exception ends."""

    def __init__(
        self, state: DeclaredValues, check: Callable[[], None], as_break: Callable[[BaseException], BaseException]
    ) -> None:
        self._tracker = tracker_of(state)
        self._check = check
        self._as_break = as_break

    def __enter__(self) -> None:
        note_state(self._tracker.holder["step"])
        self._tracker.begin_step()
        try:
            self._check()
            self._tracker.announce_step()
        except BaseException as error:
            self._break(error)
            raise

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if error is not None:
            self._break(error)
            return
        try:
            self._tracker.finish_step()
        except BaseException as late:
            self._break(late)
            raise
        note_state(self._tracker.holder["step"])

    def _break(self, error: BaseException) -> None:
        if self._tracker.undo is not None:
            self._tracker.break_step()
        if (broken := self._as_break(error)) is not error:
            try:
                raise broken from error
            finally:
                del broken  # its traceback refers to this frame, and so activations and process groups would stay
