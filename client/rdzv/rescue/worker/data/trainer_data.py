"""Carry what changes in the data sets, the collators and the samplers of a trainer, in the worker's own process.

The replayed step needs them at three moments: when its epoch began, because the order and the loader's processes come
from that; before its loads, because a loader may read the next step's batch ahead; and at its update.
Loaders that replace others add a fourth one: when they were made, because persistent processes start then.
A stream that the worker reads again has only the first one.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from rdzv.compat import loader_private
from rdzv.rescue.observer import DataState, LeftOut, unpacked
from rdzv.rescue.worker.budget import meter
from rdzv.state import values

SAMPLERS = ("sampler", "batch_sampler")
PARTS = ("dataset", "collate_fn", *SAMPLERS)  # of a loader
# The moments. A load has the number of its loader and a checksum of its indexes.
MADE, EPOCH, UPDATE = "made", "epoch", "update"


class TrainerData:
    """Saves and restores the data sets, collators and samplers of a trainer.

    Call `follow`, then `begin_epoch`, `restore_update` and `at_update` as the trainer gets there, and `close`.
    """

    def __init__(self, saved: bytes | None, state: DataState, *, is_resized: bool) -> None:
        """`saved`: a result of `at_update` in an earlier round."""
        self._is_resized = is_resized
        states, moments = ([], {}) if saved is None else unpacked(saved)
        self._saved: dict[object, bytes] = {moment: states[at] for moment, at in moments.items()}
        self.state, self._data_sets = state, list[object]()
        self._epoch, self._made = b"", dict[object, bytes]()
        self._loads: list[tuple[object, bytes]] = []  # the last one of the step before, and all since
        self._is_read_again = False
        self.is_in_gap = False  # the present step is not saved
        self.close = loader_private.around_loads(self._load)

    def follow(self, loaders: Iterable[Any], parts_of: Callable[[Any], Iterable[str]]) -> None:
        """Take the new objects of these loaders for unchanged. `parts_of` returns the attributes of a loader that its
        trainer does not restore."""
        loaders = [it for it in loaders if isinstance(it, DataLoader)]
        sources: Mapping[str, object] = {
            f"{name}{at or ''}": getattr(it, name) for at, it in enumerate(loaders) for name in parts_of(it)
        }
        self.state.follow(sources)
        self._made = {}
        if self._data_sets and any(it.persistent_workers for it in loaders):
            self._made[MADE] = self._saved.get(MADE) or self.state.read(is_audit=True, may_be_late=True)
        self._data_sets = [it.dataset for it in loaders]
        self._is_read_again = isinstance(sources.get("dataset"), IterableDataset) and not loaders[0].num_workers

    def restore_made(self) -> None:
        self._put(MADE)

    def begin_epoch(self) -> bool:
        """Call this after the hooks for its beginning. Return whether the data had changed by then."""
        self._put(EPOCH)
        self._epoch = self.state.read(is_audit=True, may_be_late=True)
        return bool(self._epoch)

    def restore_update(self) -> None:
        self._put(UPDATE)
        self._saved = {}

    def at_update(self, *, is_audit: bool) -> bytes:
        """Return what the next round needs to replay this step."""
        moments, self._loads = self._made | {EPOCH: self._epoch} | dict(self._loads), self._loads[-1:]
        if not self._is_read_again:
            moments[UPDATE] = self.state.read(is_audit=is_audit)
        states = list(dict.fromkeys(moments.values()))
        return values.encode((states, {moment: states.index(it) for moment, it in moments.items()}))

    def skip_update(self) -> None:
        """Call this in the place of `at_update` if the step is not saved."""
        del self._loads[:-1]

    def take_hooks_off(self, stack: ExitStack) -> None:
        """Follow no load of the gap, unless the data changes."""
        if not any(state for _, state in self._loads):
            self._loads.clear()
            stack.enter_context(loader_private.without_load_hooks())

    def _load(self, load: loader_private.Load, indexes: object) -> object:
        number = next((at for at, it in enumerate(self._data_sets) if it is load.data), None)
        if number is None or self._is_read_again:
            return load(indexes)
        # A load may be for the next step, so data that changes keeps its last state also in a gap.
        if self.is_in_gap and not any(state for _, state in self._loads):
            self._loads.clear()
            return load(indexes)
        if self.is_in_gap:
            self.skip_update()  # a counted step makes no such call
        with meter.present.metered():
            self._put(key := (number, zlib.crc32(repr(indexes).encode())))
            self._loads.append((key, self.state.read(is_audit=False)))
        return self.state.load(load, indexes)

    def _put(self, moment: object) -> None:
        if moment in self._saved and not self._is_resized:
            self.state.put(self._saved[moment])
        elif moment in self._saved and (name := self.state.restore_numbers(self._saved[moment], SAMPLERS)):
            self.state.left_out |= {name: LeftOut("it may be the share of one rank")} if moment == UPDATE else {}
