"""Let all ranks search again while a place does not answer; see rdzv.rescue.storage.core.waiting."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, TypeVar

from rdzv.api import reporting
from rdzv.page.layout import RESCUE
from rdzv.rescue.storage.core import waiting
from rdzv.rescue.storage.core.entries import Doubt
from rdzv.rescue.storage.core.waiting import Action, Ruling
from rdzv.rescue.worker import job, launcher_link, messages
from rdzv.state import exchange
from rdzv.state.exchange import Exchange
from rendezvousd.common.alert_kinds import CHECKPOINT

T = TypeVar("T")


class _LookAgain(Exception):
    def __init__(self, pause_s: float) -> None:
        self.pause_s = pause_s


class Patience:
    """One search for a saved step. All ranks make the same calls, and none waits inside a collective.

    `ranks` gets only values that JSON can hold.
    """

    def __init__(self, ranks: Exchange) -> None:
        self.is_blind = False  # the search has gone on without a place
        self._ranks = ranks
        self._said: set[str] = set()
        self._began_at: float | None = None
        self._has_announced = False

    def search(self, look: Callable[[], T]) -> T:
        """Return the result of a call, which is repeated whenever it leaves through `weigh`."""
        with ExitStack() as phase:
            while True:
                self.is_blind = False
                try:
                    return look()
                except _LookAgain as again:
                    phase.close()
                    phase.enter_context(reporting.phase(RESCUE))
                    time.sleep(again.pause_s)

    def weigh(self, doubt: Doubt | None) -> bool:
        """Return whether the search goes on in spite of a doubt of any rank. This does not return if it must not."""
        if not self._ranks.any(doubt):
            return False
        ruling = Ruling(*self._ranks.judged(doubt and [doubt.line, doubt.is_definite], self._rule))
        if ruling.action == Action.WAIT:
            raise _LookAgain(ruling.pause_s)
        if ruling.action == Action.FAIL:
            launcher_link.send(messages.Unread(ruling.line))
            threading.Event().wait()  # a script could catch any exception, and train
        self.is_blind = True
        return True

    def say(self, line: str, *, alert_kind: str = "") -> None:
        """Print on rank 0 why something is not used, once in all tries."""
        if exchange.rank() == 0 and line not in self._said:
            self._said.add(line)
            launcher_link.not_resumed(line, alert_kind=alert_kind)

    def _rule(self, rows: list[Any]) -> list[Ruling]:
        doubt = waiting.that_matters(Doubt(*row) for row in rows if row)
        assert doubt is not None
        present = job.present()
        if self._began_at is None:
            self._began_at = time.monotonic()
        ruling = waiting.rule(
            doubt,
            waited_s=time.monotonic() - self._began_at,
            limit_s=present.patience_s,
            may_lose_steps=not present.must_resume,
        )
        if ruling.action is Action.GO_ON and not self.is_blind:
            self.say(ruling.line, alert_kind=CHECKPOINT)
        elif ruling.action is Action.WAIT and not self._has_announced:
            self._has_announced = True
            launcher_link.log_on_rank_0(ruling.line)
        return [ruling] * len(rows)
