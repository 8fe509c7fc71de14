"""Carry what changes in the data set, the collator and the samplers of a trainer, in the worker's own process.

The replayed step needs them at three moments: when its epoch began, because the order and the loader's processes come
from that; before its loads, because a loader may read the next step's batch ahead; and at its update.
"""

from __future__ import annotations

import os
import weakref
import zlib
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from rdzv.rescue.data.data_state import DataState
from rdzv.state import loader_private, values
from rdzv.state.errors import Refused
from rdzv.state.objects import decoding

PARTS = ("dataset", "collate_fn", "sampler", "batch_sampler")  # of a loader
# The moments. Persistent processes keep the data of START, the first epoch. A load has a checksum of its indexes.
START, EPOCH, UPDATE = "start", "epoch", "update"

_replaying: weakref.WeakSet[TrainerData] = weakref.WeakSet()  # with persistent processes
os.register_at_fork(after_in_child=lambda: [it._put(START) for it in list(_replaying)])


class TrainerData:
    """Call `follow`, then `begin_epoch` and `at_update` as the trainer gets there, and `close`."""

    def __init__(
        self,
        saved: bytes | None,
        parts_of: Callable[[Any], Iterable[str]],
        restoring: Callable[[], AbstractContextManager[object]],
        is_foreign: Callable[[Any], bool],
    ) -> None:
        """`saved`: a result of `at_update` in an earlier round. `restoring` surrounds each use of it. `parts_of`
        returns the attributes of a loader that its trainer does not restore."""
        self._parts_of, self._restoring, self._is_foreign = parts_of, restoring, is_foreign
        self._saved: dict[object, bytes] | None = None
        if saved is not None:
            states, moments = decoding.unpacked(saved)
            self._saved = {moment: states[at] for moment, at in moments.items()}
        self._state: DataState | None = None
        self._data_set: object = None
        self._start: dict[object, bytes] | None = None  # None: its loader has no persistent processes
        self._epoch: dict[object, bytes] = {}  # empty: the epoch has made a new data set
        self._loads: list[tuple[object, bytes]] = []  # the last one of the step before, and all since
        self._problem, self._is_read_again = "", False
        self.close: Callable[[], object] = bool

    def follow(self, loader: Any) -> None:
        """Take the objects of a loader as they are now for unchanged."""
        self.close()
        self._state, self._data_set, self._loads = None, getattr(loader, "dataset", None), []
        if not isinstance(loader, DataLoader):
            return
        sources = {it: getattr(loader, it) for it in self._parts_of(loader)}
        self._is_read_again = isinstance(sources.get("dataset"), IterableDataset)
        self._state = DataState(sources, is_foreign=self._is_foreign)
        self._start = {} if loader.persistent_workers else None
        if self._saved is not None and START in self._saved:
            _replaying.add(self)
            self._start = {START: self._saved[START]}
        if not self._is_read_again:
            self.close = loader_private.around_loads(self._load)

    def begin_epoch(self, loader: Any) -> bool:
        """Call this after the hooks for its beginning. Return whether the data had changed by then."""
        is_known = getattr(loader, "dataset", None) is self._data_set and (self._saved is None or EPOCH in self._saved)
        if not is_known:
            self.follow(loader)
        self._put(EPOCH)
        self._epoch = {EPOCH: self._read(is_audit=True, may_be_late=True)} if is_known else {}
        if self._start == {} and is_known:
            self._start = {START: self._epoch[EPOCH]}
        return any(self._epoch.values())

    def put_update(self) -> None:
        """Call this before `at_update`."""
        self._put(UPDATE)
        self._saved = None

    def at_update(self, *, is_audit: bool) -> bytes | None:
        """Return what the next round needs to replay this step. Raises Refused."""
        moments, self._loads = (self._start or {}) | self._epoch | dict(self._loads), self._loads[-1:]
        if not self._is_read_again:
            moments[UPDATE] = self._read(is_audit=is_audit)
        if self._problem:
            raise Refused(self._problem)
        if self._state is None:
            return None
        states = list(dict.fromkeys(moments.values()))
        return values.encode((states, {moment: states.index(it) for moment, it in moments.items()}))

    def _load(self, load: loader_private.Load, indexes: object) -> object:
        if load.data is not self._data_set or self._state is None or self._problem:
            return load(indexes)
        self._put(key := zlib.crc32(repr(indexes).encode()))
        self._loads.append((key, self._read(is_audit=False)))
        return self._state.load(load, indexes)

    def _put(self, moment: object) -> None:
        if self._saved is not None and moment in self._saved and self._state is not None:
            with self._restoring():
                self._state.put(self._saved[moment])

    def _read(self, *, is_audit: bool, may_be_late: bool = False) -> bytes:
        try:
            if self._state is not None and not self._problem:
                return self._state.read(is_audit=is_audit, may_be_late=may_be_late)
        except Refused as why:
            self._problem = str(why)
        return b""
