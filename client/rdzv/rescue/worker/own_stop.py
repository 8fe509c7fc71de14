"""Notice that a script stops by itself, for `should_stop()` or for its handler of SIGTERM.

The step is saved if it is finished and all ranks stop after it, for which a rank waits 3 s. `should_stop()` before the
update, or in a trainer's callback, may delay the stop by one step of up to 2 s, if each of the last three steps has
made that call. A stop between the update and other lines of the loop's body saves nothing, because a resume would leave
out those lines.
"""

from __future__ import annotations

from collections.abc import Container

from rdzv.api import stopping
from rdzv.compat.swallowed import suppress
from rdzv.rescue.worker.process import signal_flags
from rdzv.state.exchange import Exchange

PUT_OFF_CALLS = 32  # of `should_stop()` until a step is read. More are those of an evaluation


class OwnStop:
    def __init__(self) -> None:
        self._handler: signal_flags.Handler | None = None
        self._due_at: int | None = None  # the last finished step when the stop was first due
        self._put_off_calls = 0

    def find_flags(self) -> None:
        with suppress(Exception):  # a handler may use any object
            self._handler = signal_flags.Handler()

    def set_flags(self) -> list[str]:
        """Return the names that the handler has set since the training began."""
        return [] if self._handler is None else self._handler.set_flags()

    def own_events(self) -> list[str]:
        """Return the names of the handler's events that the script has set by itself, as for an early stop."""
        flags = () if self._handler is None else self._handler.flags
        return [flag.name for flag in flags if flag.set and flag.read() and flag.name not in self.set_flags()]

    def restore_flags(self, signalled: Container[str] | None, events: Container[str]) -> None:
        """Call this after a restore, which has brought those that a signal had set in the last round, and no event.

        `signalled` is None if the saved step has not recorded them.
        """
        for flag in () if self._handler is None else self._handler.flags:
            is_of_last_round = flag.name not in self.set_flags() and not stopping.is_prepared()
            if flag.read() and is_of_last_round and (signalled is None or flag.name in signalled):
                flag.clear()
            elif flag.set is not None and flag.name in events:
                flag.set()

    def may_be_why_it_leaves(self) -> bool:
        """Call this when the script leaves its training. It also notifies the launcher of a signal.

        Rule "Own stop": If a script stops by itself, on all ranks after the same finished step, that step is saved.
        Otherwise the last whole snapshot stays. The script's own save waits for no transfer and for no long step.
        Why: Such a script never reaches the next boundary, and would lose an interval at each preemption.
        Checked in tests/rescue/unit/worker/drivers/loop/test_own_stops.py.
        """
        has_signal = bool(self.set_flags())
        if has_signal:
            stopping.note_own_exit()
        return has_signal or stopping.has_stopped()

    def is_due_since(self, finished: int) -> bool:
        """Return whether `should_stop()` was first due after this step. It waits for at most one more."""
        if self._due_at is None:
            self._due_at = finished
        return finished == self._due_at

    def may_wait(self, ranks: Exchange) -> bool:
        """Return whether this call of `should_stop()` may still return False. All ranks call this."""
        self._put_off_calls += 1
        if self._put_off_calls == 1:
            return ranks.all(stopping.allows_further_step())
        return self._put_off_calls <= PUT_OFF_CALLS

    def close(self) -> None:
        if self._handler is not None:
            self._handler.close()
            self._handler = None
