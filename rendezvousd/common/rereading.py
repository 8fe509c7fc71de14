"""Reads files again while a process runs. Their file system may hang, so no event loop reads them itself."""

from __future__ import annotations

import asyncio
import concurrent.futures
import logging
import threading
import time
from collections.abc import Callable
from typing import Generic, TypeVar

from rendezvousd.common.threads import in_thread

log = logging.getLogger(__name__)

T = TypeVar("T")

LOOK_S = 1.0  # between two looks at a daemon's files
SLOW_S = 1.0  # from the start of a read until the last value serves in its place
# SLOW_S for a new connection. It waits for the launcher's token, the launcher's certificates and the daemon's, one
# after the other, and all three waits must fit in the reconnect grace.
SLOW_AT_CONNECT_S = 0.2
HANG_S = 5.0  # a read that takes longer is reported


class Rereader(Generic[T]):
    """Runs `read` in a thread. While a call hangs, no other one begins, and the last value serves. `slow_s` takes the
    place of SLOW_S."""

    def __init__(self, read: Callable[[], T], slow_s: float | None = None) -> None:
        self._read, self._slow_s = read, slow_s
        self._starting = threading.Lock()
        self._reading: concurrent.futures.Future[T] | None = None
        self._began_at = 0.0
        self._last: tuple[T] | None = None

    def value(self) -> T:
        """Return the result of a new read, or the last one if that is slow. An event loop gets the last one at once.
        Only the first read has no time limit. Raises the errors of `read`."""
        if self._last is not None and _is_in_loop():
            self._begin()
            return self._last[0]
        for _ in range(2):  # a read in progress may have begun before a change
            reading, is_new = self._begin()
            if not concurrent.futures.wait([reading], None if self._last is None else self._left_s()).done:
                assert self._last is not None
                return self._last[0]
            if is_new:
                break
        return reading.result()

    async def update(self) -> None:
        """Return after a new read, or when it is slow. Raises the errors of `read`."""
        for _ in range(2):
            reading, is_new = self._begin()
            if not (left_s := self._left_s()):
                return
            if not (await asyncio.wait([asyncio.wrap_future(reading)], timeout=left_s))[0]:
                return
            reading.result()
            if is_new:
                return

    async def follow(self, path: str, then: Callable[[], None] = lambda: None) -> None:
        """Read again and again until cancelled, and call `then` after each attempt. `path` is for the log."""
        reported_at = 0.0
        while True:
            await asyncio.sleep(LOOK_S)
            await self.update()
            then()
            if time.monotonic() - self._began_at > HANG_S and reported_at != self._began_at:
                reported_at = self._began_at
                log.warning("%s does not respond: its last content stays in use", path)

    def _begin(self) -> tuple[concurrent.futures.Future[T], bool]:
        """Return the read in progress, and whether this call has started it."""
        with self._starting:
            if self._reading is not None and not self._reading.done():
                return self._reading, False
            self._began_at = time.monotonic()
            self._reading = in_thread(self._read_and_keep, "reread")
            return self._reading, True

    def _read_and_keep(self) -> T:
        self._last = (self._read(),)
        return self._last[0]

    def _left_s(self) -> float:
        return max(0.0, self._began_at + (self._slow_s or SLOW_S) - time.monotonic())


def _is_in_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True
