"""Carry what changes in the data sets, the collators and the samplers of a trainer, in the worker's own process.

The replayed step needs them at three moments: when its epoch began, because the order and the loader's processes come
from that; before its loads, because a loader may read the next step's batch ahead; and at its update.
Loaders that replace others add a fourth one: when they were made, because persistent processes start then.
A stream that the worker reads again has only the first one, so nothing but its loads may change it within an epoch.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from rdzv.rescue.data.data_state import DataState
from rdzv.rescue.data.weight_reads import WeightReads
from rdzv.state import loader_private, values
from rdzv.state.errors import Refused
from rdzv.state.objects import decoding

SAMPLERS = ("sampler", "batch_sampler")
PARTS = ("dataset", "collate_fn", *SAMPLERS)  # of a loader
# The moments. A load has the number of its loader and a checksum of its indexes.
MADE, EPOCH, UPDATE = "made", "epoch", "update"


class TrainerData:
    """Call `follow`, then `begin_epoch`, `put_update` and `at_update` as the trainer gets there, and `close`."""

    def __init__(
        self,
        saved: bytes | None,
        restoring: Callable[[], AbstractContextManager[object]],
        state: DataState,
        *,
        is_resized: bool,
    ) -> None:
        """`saved`: a result of `at_update` in an earlier round. `restoring` surrounds each use of it."""
        self._restoring, self._is_resized = restoring, is_resized
        states, moments = ([], {}) if saved is None else decoding.unpacked(saved)
        self._saved: dict[object, bytes] = {moment: states[at] for moment, at in moments.items()}
        self._state, self._data_sets = state, list[object]()
        self._reads: WeightReads | None = None
        self._epoch, self._made = b"", dict[object, bytes]()
        self._loads: list[tuple[object, bytes]] = []  # the last one of the step before, and all since
        self._problem, self._is_read_again = "", False
        self._assigned: Callable[[], str] = str  # returns what has been assigned since the last load of a stream
        self.close = loader_private.around_loads(self._load)

    @property
    def caches(self) -> list[object]:
        return self._state.caches

    def follow(
        self, loaders: Iterable[Any], parts_of: Callable[[Any], Iterable[str]], reads: WeightReads | None
    ) -> None:
        """Take the new objects of these loaders for unchanged. `parts_of` returns the attributes of a loader that its
        trainer does not restore. `reads` has the weights on which no load may depend."""
        loaders = [it for it in loaders if isinstance(it, DataLoader)]
        sources: Mapping[str, object] = {
            f"{name}{at or ''}": getattr(it, name) for at, it in enumerate(loaders) for name in parts_of(it)
        }
        self._state.follow(sources)
        self._made, self._reads = {}, reads if self._state.reaches_training else None
        if self._data_sets and any(it.persistent_workers for it in loaders):
            self._made[MADE] = self._saved.get(MADE) or self._read(is_audit=True, may_be_late=True)
        self._data_sets = [it.dataset for it in loaders]
        self._is_read_again = isinstance(sources.get("dataset"), IterableDataset) and not loaders[0].num_workers

    def put_made(self) -> None:
        self._put(MADE)

    def begin_epoch(self) -> bool:
        """Call this after the hooks for its beginning. Return whether the data had changed by then."""
        self._put(EPOCH)
        self._epoch, self._assigned = self._read(is_audit=True, may_be_late=True), str
        return bool(self._epoch)

    def put_update(self) -> None:
        self._put(UPDATE)
        self._saved = {}

    def at_update(self, *, is_audit: bool) -> bytes:
        """Return what the next round needs to replay this step. Raises Refused."""
        moments, self._loads = self._made | {EPOCH: self._epoch} | dict(self._loads), self._loads[-1:]
        if self._is_read_again:
            self._check_stream()
        else:
            moments[UPDATE] = self._read(is_audit=is_audit)
        if self._problem:
            raise Refused(self._problem)
        states = list(dict.fromkeys(moments.values()))
        return values.encode((states, {moment: states.index(it) for moment, it in moments.items()}))

    def _load(self, load: loader_private.Load, indexes: object) -> object:
        number = next((at for at, it in enumerate(self._data_sets) if it is load.data), None)
        if number is None or self._problem:
            return load(indexes)
        with self._reads or nullcontext():
            batch = self._load_followed(load, number, indexes)
        if self._reads is not None and self._reads.has_any:
            self._problem = "its loader reads weights that later steps change. Run the model in compute_loss()"
        return batch

    def _load_followed(self, load: loader_private.Load, number: int, indexes: object) -> object:
        if self._is_read_again:
            self._check_stream()
            try:
                return load(indexes)
            finally:
                self._assigned = self._state.watch_members()
        self._put(key := (number, zlib.crc32(repr(indexes).encode())))
        self._loads.append((key, self._read(is_audit=False)))
        return self._state.load(load, indexes)

    def _check_stream(self) -> None:
        if name := self._assigned():
            self._problem = (
                f"a step changes {name}, and the next round reads its stream again from the beginning of the epoch. "
                "Make that change in the model or in the trainer's compute_loss()"
            )

    def _put(self, moment: object) -> None:
        if moment not in self._saved:
            return
        with self._restoring():
            if not self._is_resized:
                self._state.put(self._saved[moment])
            elif (name := self._state.put_numbers(self._saved[moment], SAMPLERS)) and moment == UPDATE:
                raise Refused(f"{name} of its data is not restored at another size")

    def _read(self, *, is_audit: bool, may_be_late: bool = False) -> bytes:
        try:
            if not self._problem:
                return self._state.read(is_audit=is_audit, may_be_late=may_be_late)
        except Refused as why:
            self._problem = str(why)
        return b""
