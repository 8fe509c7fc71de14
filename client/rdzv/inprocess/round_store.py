"""The bootstrap store of a round, as torch uses it. A wait ends when the round does.

torch waits in C++, where only the end of the connection helps, and that prints 25 lines for each rank.
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

import torch.distributed as dist

from rdzv.inprocess import gloo_sockets
from rdzv.inprocess.errors import RoundBroken
from rendezvousd.common.backoff import doubling

CONNECT_S = 5.0  # for one attempt; the launcher has reached the store just before
# Between two questions for a key. Ranks that have finished can wait for hours, and then a hundredth of this time does
# not matter.
PAUSE_MIN_S, PAUSE_MAX_S, LONG_PAUSE_MAX_S = 0.0005, 0.002, 0.25
SILENT_S = 0.5  # a call without an answer for this long is ended after the round; the store's host may be gone
ASKED = 10_000  # how often all ranks together may ask in a second; the store can answer three times as much
DUMP_KEY = "exception_dump"  # a thread of NCCL's process group asks for it each second, and prints each error
DEFAULT_TIMEOUT = timedelta(seconds=300)
# Survivors are there at once, while a new worker may import modules and load its data. torch's own default for this.
START_TIMEOUT = timedelta(minutes=30)


class RoundStore(dist.Store):  # type: ignore[misc]  # torch is not typed here
    """`check` raises an exception if the round is over. All calls may come from several threads."""

    def __init__(self, check: Callable[[], None]) -> None:
        super().__init__()
        self.set_timeout(DEFAULT_TIMEOUT)
        self._check = check
        self._least = timedelta()  # no wait is shorter
        self._called_at = math.inf  # the call that waits for an answer
        self._sockets: set[gloo_sockets.Socket] = set()
        self._store = self._connect()

    def _connect(self) -> Any:
        until = time.monotonic() + self.timeout.total_seconds()
        while True:
            self._check()
            before = gloo_sockets.open_sockets()
            try:
                store = dist.TCPStore(
                    os.environ["MASTER_ADDR"],
                    int(os.environ["MASTER_PORT"]),
                    is_master=False,
                    timeout=timedelta(seconds=CONNECT_S),
                )
            except RuntimeError:
                if time.monotonic() >= until:
                    raise
            else:
                self._sockets = gloo_sockets.open_sockets(to_port=int(os.environ["MASTER_PORT"])) - before
                return dist.PrefixStore("rounds", store)

    def _call(self, method: Callable[..., Any], *args: Any) -> Any:
        self._check()
        self._called_at = time.monotonic()
        try:
            return method(*args)
        except RuntimeError:
            self._check()  # the store ends with the round
            raise
        finally:
            self._called_at = math.inf

    def end_call(self) -> None:
        """End a call that the store does not answer. For another thread, after the end of the round."""
        if time.monotonic() >= self._called_at + SILENT_S:
            for descriptor, inode in self._sockets:
                gloo_sockets.shut(descriptor, inode)

    @contextmanager
    def for_new_workers(self) -> Iterator[None]:
        """Wait for other workers at least as long as a new one may need to start, whatever timeout the script has given
        to its collectives."""
        self._least = START_TIMEOUT
        try:
            yield
        finally:
            self._least = timedelta()

    def wait(self, keys: Sequence[str], timeout: timedelta | None = None) -> None:
        """Return when all keys exist. Asks again and again, because torch prints a warning for each wait that ends
        early."""
        limit = max(self._least, self.timeout if timeout is None else timeout)
        began = time.monotonic()
        pauses = doubling(PAUSE_MIN_S, max(PAUSE_MAX_S, int(os.environ["WORLD_SIZE"]) / ASKED))
        while not self.check(keys):
            waited_s = time.monotonic() - began
            if waited_s >= limit.total_seconds():
                raise dist.DistStoreError(f"no value after {limit} for {', '.join(keys)}")
            time.sleep(max(next(pauses), min(waited_s / 100, LONG_PAUSE_MAX_S)))

    def get(self, key: str) -> bytes:
        self.wait([key])
        return bytes(self._call(self._store.get, key))

    def multi_get(self, keys: Sequence[str]) -> list[bytes]:
        self.wait(keys)
        return list(self._call(self._store.multi_get, list(keys)))

    def set(self, key: str, value: str | bytes) -> None:
        self._call(self._store.set, key, value)

    def multi_set(self, keys: Sequence[str], values: Sequence[str | bytes]) -> None:
        self._call(self._store.multi_set, list(keys), list(values))

    def add(self, key: str, amount: int) -> int:
        return int(self._call(self._store.add, key, amount))

    def append(self, key: str, value: str | bytes) -> None:
        self._call(self._store.append, key, value)

    def compare_set(self, key: str, expected: str | bytes, desired: str | bytes) -> bytes:
        return bytes(self._call(self._store.compare_set, key, expected, desired))

    def check(self, keys: Sequence[str]) -> bool:
        try:
            return bool(self._call(self._store.check, list(keys)))
        except RoundBroken:
            if list(keys) != [DUMP_KEY]:
                raise
            return False

    def delete_key(self, key: str) -> bool:
        return bool(self._call(self._store.delete_key, key))

    def num_keys(self) -> int:
        return int(self._call(self._store.num_keys))

    # the names that C++ looks up
    deleteKey = delete_key  # noqa: N815
    getNumKeys = num_keys  # noqa: N815

    def has_extended_api(self) -> bool:
        """Return True: append, multi_get and multi_set are supported."""
        return True

    def clone(self) -> RoundStore:
        """Return this store: it can be used from several threads at the same time."""
        return self
