"""Notice which of the tensors that a script has made before its training are changed in place.

A tensor is *idle* until it has changed, and *carried* from then on. Each step compares the stamps and some elements of
idle tensors, and an audit compares all elements. An array has no stamp, so arrays and other data of the host are also
compared whole, as often as their size allows. Of many alike, such as a row for each sample, all are carried at once.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Container, Iterable, Mapping
from dataclasses import dataclass
from functools import partial

from torch import Tensor

from rdzv.observer.policy import ALARMS, SWEPT_BYTES, TENSOR_BYTES
from rdzv.observer.sweep import Comparison, Sweep
from rdzv.state import shards, tensors, torch_private
from rdzv.state.changes import Sampler, Samples, checksums, excerpt


@dataclass
class Idle:
    """What is known of a tensor that has not changed."""

    is_sleepy: bool = False  # one of many, whose stamp and sample no step reads
    family: str = ""  # the container that has those
    is_array: bool = False
    checksum: int | None = None
    stamp: object = None
    alarms: int = 0


class TensorWatch:
    """`small` and `large` have the carried tensors, and `all` also the idle ones, by name."""

    def __init__(self) -> None:
        self.all: dict[str, Tensor] = {}
        self.small: dict[str, Tensor] = {}
        self.large: dict[str, Tensor] = {}
        self.flat: dict[str, Tensor] = {}  # the parameters of FSDP1 whose shards are among these
        self.changes = 0  # of the members of `large`
        self._weights: set[str] = set()
        self._idle: dict[str, Idle] = {}
        self._awake = Sampler([])
        self._stamps: object = None
        self._samples = Samples([])
        self.sweep = Sweep(SWEPT_BYTES)

    def add(self, name: str, tensor: Tensor, idle: Idle, *, is_weight: bool) -> None:
        """Call `look` after the last one."""
        self.all[name], self._idle[name], self._stamps = tensor, idle, None
        self._weights |= {name} if is_weight or shards.is_distributed(tensor) else set()

    def carry(self, names: Iterable[str], *, as_large: bool = False) -> None:
        for name in (it for it in names if it in self._idle):
            is_small = not as_large and name not in self._weights and tensors.is_small(self.all[name])
            (self.small if is_small else self.large)[name], self._stamps = self.all[name], None
            del self._idle[name]
            self.changes += 1

    def put(self, saved: Mapping[str, Tensor]) -> None:
        """Give tensors these elements, and carry them. Unknown names are left out."""
        self.carry(saved)
        for name in saved.keys() & self.all.keys():
            if self.all[name].shape == saved[name].shape:
                tensors.writable(self.all[name]).copy_(saved[name])
            else:
                self.all[name].data = saved[name].to(self.all[name].device)

    def keep_only(self, names: Container[str]) -> None:
        for found in (self.all, self.small, self.large, self.flat, self._idle):
            for name in [it for it in found if it not in names]:
                del found[name]
                self.changes += 1
                self._stamps, self._awake, self._samples = None, Sampler([]), Samples([])

    def follow_shards(self) -> None:
        """With offload, the first forward pass of FSDP1 moves its shards to pinned memory."""
        for name, flat in self.flat.items():
            if (shard := shards.local_of(flat)).data_ptr() != self.all[name].data_ptr():
                self.all[name], self._stamps, self.changes = shard, None, self.changes + 1
                self.large |= {name: shard} if name in self.large else {}

    def constant_weights(self) -> dict[str, int | None]:
        """Return the checksums of the weights that are not carried."""
        return {name: it.checksum for name, it in self._idle.items() if name in self._weights}

    def idle_checksums(self) -> dict[str, int]:
        """Return the checksums of the tensors that are not carried, except for those that are one of many."""
        found = ((name, it) for name, it in self._idle.items() if not it.is_sleepy and tensors.is_plain(self.all[name]))
        return {name: it.checksum for name, it in found if it.checksum is not None}

    def look(self, *, is_audit: bool, fetch: Callable[[object], object] = id) -> None:
        """Carry the tensors that have changed. With idle tensors on a GPU, this waits for it once, in `fetch` if
        that is the one of `tensors.fetching`."""
        has_stamps = not is_audit and self._stamps == torch_private.stamps(self._awake.tensors)
        now = self._awake.take() if has_stamps else None
        fetch(now and now.joined)
        has_samples = now is None or self._samples.digest() == now.digest()
        skipped = [] if self.sweep.is_whole else [it for it in self._idle if it in self._weights]
        if now is not None and has_samples and not self.sweep.step():
            return
        found = {name: it for name in self._idle if tensors.is_readable(it := shards.local_of(self.all[name]))}
        changed, unstamped = [], set[str]()
        for (name, tensor), checksum in zip(found.items(), self._checksums(found), strict=True):
            idle, stamp = self._idle[name], torch_private.stamp(tensor)
            idle.alarms += idle.stamp not in (None, stamp)
            if idle.checksum not in (None, checksum) or idle.alarms >= ALARMS:
                changed.append(name)
                unstamped |= {name} if has_samples and (idle.is_sleepy or idle.stamp == stamp) else set()
            idle.checksum, idle.stamp = checksum, stamp
        self.sweep.late += [it for it in skipped if it in unstamped and self._has_its_sample(it)]
        kinds = {self._kind_of(it) for it in changed if self._idle[it].family}
        self.carry([*changed, *(it for it in found if kinds and self._kind_of(it) in kinds)])
        self._plan({name: it for name, it in found.items() if name in self._idle})

    def _plan(self, idle: dict[str, Tensor]) -> None:
        self._awake = Sampler([it for name, it in idle.items() if not self._idle[name].is_sleepy])
        self._stamps, self._samples = torch_private.stamps(self._awake.tensors), self._awake.take()
        data = {
            name: max(it.nbytes, TENSOR_BYTES) for name, it in idle.items() if it.is_cpu and name not in self._weights
        }
        find = partial(TensorWatch._find, weakref.proxy(self))  # a cycle would keep the model until a collection
        self.sweep.plan(Comparison(it, work, partial(find, it)) for it, work in data.items())

    def _find(self, name: str, _slice: int) -> str:
        """Return the name of a tensor of the host if only a whole comparison shows its change."""
        if (idle := self._idle.get(name)) is None or not tensors.is_readable(it := shards.local_of(self.all[name])):
            return ""
        is_hidden = it.is_cpu and (idle.is_sleepy or idle.stamp == torch_private.stamp(it))
        has_changed = is_hidden and self._checksums({name: it}) != [idle.checksum]
        return name if has_changed and self._has_its_sample(name) else ""

    def _has_its_sample(self, name: str) -> bool:
        """Return whether the samples show no change. Only those of the host can be read at any time."""
        awake = filter(tensors.is_readable, self._awake.tensors)
        return self._idle[name].is_sleepy or self._samples.are_those_of_host(list(awake))

    def _checksums(self, found: dict[str, Tensor]) -> list[int]:
        return list(checksums([excerpt(it, is_in_memory=self._idle[name].is_array) for name, it in found.items()]))

    def _kind_of(self, name: str) -> tuple[object, ...]:
        return self._idle[name].family, self.all[name].dtype, self.all[name].ndim
