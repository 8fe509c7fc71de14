"""How many parts of shards are under way to and from a bucket, and for how long a transfer is retried."""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple, TypeVar

from rdzv.rescue.storage.places.store_errors import TimedOut
from rdzv.state.errors import Unreachable

T = TypeVar("T")

PART_BYTES = 8 << 20
PARTS_MAX = 9_999  # of a file; S3 allows one more
WINDOW_BYTES = 64 * PART_BYTES
WINDOW_BYTES_MIN = 4 * PART_BYTES
WINDOW_S = 20.0  # the window grows again to the bytes that pass in this time
RETRY_S = 20.0


class Parts(NamedTuple):
    size: int
    at_once: int


ONE_PART = Parts(PART_BYTES, 1)


class Window:
    """The bytes that all transfers of a node have under way. It bounds their memory and their connections.

    On a slow link, so many connections would all reach their timeout. The window then shrinks.
    """

    def __init__(self) -> None:
        self._limit = WINDOW_BYTES
        self._taken = 0
        self._changed = threading.Condition()

    @contextmanager
    def share(self, size: int) -> Iterator[Parts]:
        """Wait for room, and yield the parts for a transfer of this many bytes."""
        part_bytes = max(PART_BYTES, -(-size // PARTS_MAX))
        with self._changed:
            self._changed.wait_for(lambda: not self._taken or self._taken + size <= self._limit)
            taken = min(size, self._limit)
            self._taken += taken
        began_at = time.monotonic()
        try:
            yield Parts(part_bytes, max(1, -(-taken // part_bytes)))
            passing = int(size * WINDOW_S / max(time.monotonic() - began_at, 1e-3))
            self._limit = min(max(self._limit, passing), WINDOW_BYTES)
        except TimedOut:
            self._limit = max(self._limit // 4, WINDOW_BYTES_MIN)
            raise
        finally:
            with self._changed:
                self._taken -= taken
                self._changed.notify_all()


def retried(call: Callable[[], T]) -> T:
    """Repeat a call while its store gives no definite answer, for `RETRY_S` after its first failure."""
    ends_at = None
    while True:
        try:
            return call()
        except Unreachable:
            ends_at = ends_at or time.monotonic() + RETRY_S
            if time.monotonic() >= ends_at:
                raise
        time.sleep(random.random() * RETRY_S / 20)
