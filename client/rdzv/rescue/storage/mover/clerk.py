"""Run the errands of this node's workers, one after the other; see rdzv.rescue.storage.posting."""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Iterable

from rdzv.rescue.storage import errands
from rdzv.rescue.storage.errands import Append, Delete, Errand, Put

log = logging.getLogger("rdzv.mover")

_File = tuple[bytes, str]  # a stem and an ending


class Clerk:
    """Any thread may call. While a file server hangs, only the last content of each file takes memory."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._waiting: dict[_File, list[Errand]] = {}
        self._failed: dict[_File, list[Errand]] = {}  # `settle` tries these again
        self._is_new_round = False
        self._running: list[Errand] = []
        self._began_at = 0.0
        self._has_thread = False

    def take(self, new: Iterable[Errand]) -> None:
        with self._changed:
            self._drop_stale()
            for errand in new:
                file = errand.stem, errand.ending
                row = self._waiting.setdefault(file, self._failed.pop(file, []))
                if isinstance(errand, Put | Delete):
                    row.clear()
                row.append(errand)
            self._begin()

    def settle(self, seconds: float) -> bool:
        """Return whether the errands so far have been tried in this time. One that has hung as long ends the wait."""

        def is_settled() -> bool:
            return awaited.keys().isdisjoint(map(id, (self._running, *self._waiting.values())))

        with self._changed:
            self._waiting |= self._failed
            self._failed = {}
            self._begin()
            awaited = {id(row): row for row in (self._running, *self._waiting.values()) if row}
            since = self._began_at if self._running else time.monotonic()
            return self._changed.wait_for(is_settled, max(0.0, since + seconds - time.monotonic()))

    def begin_round(self) -> None:
        self._is_new_round = True

    def _drop_stale(self) -> None:
        """A resume may need the failed errands of the last round. Once it trains, other nodes may write those files."""
        if self._is_new_round:
            self._is_new_round = False
            self._failed = {}

    def _begin(self) -> None:
        if self._waiting and not self._has_thread:
            threading.Thread(target=self._work, daemon=True).start()
            self._has_thread = True

    def _work(self) -> None:
        while True:
            with self._changed:
                self._running = []
                self._changed.notify_all()
                if not self._waiting:
                    self._has_thread = False
                    return
                file = next(iter(self._waiting))
                self._running = self._waiting.pop(file)
                self._began_at = time.monotonic()
            self._run(file, self._running)

    def _run(self, file: _File, row: list[Errand]) -> None:
        for at, errand in enumerate(row):
            try:
                errands.run(errand)
            except Exception as error:  # noqa: BLE001  later errands must still run
                log.debug("cannot change %s%s: %s", os.fsdecode(errand.stem), errand.ending, error)
                if isinstance(errand, Put | Append):
                    self._keep_failed(file, row[at:])
                    return

    def _keep_failed(self, file: _File, rest: list[Errand]) -> None:
        with self._changed:
            later = self._waiting.get(file)
            if later is None:
                self._failed[file] = rest
            elif isinstance(later[0], Append):
                later[:0] = rest
