"""Notice which of the tensors that a script has made before its training are changed in place.

A tensor is *idle* until it has changed, and *carried* from then on. Each step compares the stamps and some elements of
idle tensors, and an audit compares all elements. An array has no stamp, so arrays and other data of the host are also
compared whole, as often as their size allows.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass
from itertools import accumulate

from torch import Tensor

from rdzv.state import shards, tensors, torch_private
from rdzv.state.changes import Sampler, Samples, checksums, is_due

ALARMS = 2  # new stamps without new elements, until carrying the tensor is cheaper than comparing it
SWEPT_BYTES = 2 << 20  # of the host's idle tensors in a step, on average
TENSOR_BYTES = 64 << 10  # the least that one counts for


@dataclass
class _Idle:
    is_sleepy: bool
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
        self._idle: dict[str, _Idle] = {}
        self._awake = Sampler([])
        self._stamps: object = None
        self._samples = Samples([])
        self._swept: list[tuple[int, Tensor, _Idle]] = []  # by size, each with the bytes of all up to it
        self._looks = 0

    def add(self, name: str, tensor: Tensor, *, is_weight: bool, is_sleepy: bool) -> None:
        """Call `look` after the last one."""
        self.all[name], self._idle[name], self._stamps = tensor, _Idle(is_sleepy), None
        self._weights |= {name} if is_weight or shards.is_distributed(tensor) else set()

    def carry(self, names: Iterable[str], *, as_large: bool = False) -> None:
        for name in (it for it in names if it in self._idle):
            is_small = not as_large and name not in self._weights and tensors.is_small(self.all[name])
            (self.small if is_small else self.large)[name], self._stamps = self.all[name], None
            del self._idle[name]
            self.changes += 1

    def keep_only(self, names: Container[str]) -> None:
        for found in (self.all, self.small, self.large, self.flat, self._idle):
            for name in [it for it in found if it not in names]:
                del found[name]
                self.changes += 1
                self._stamps, self._awake, self._swept = None, Sampler([]), []

    def follow_shards(self) -> None:
        """With offload, the first forward pass of FSDP1 moves its shards to pinned memory."""
        for name, flat in self.flat.items():
            if (shard := shards.local_of(flat)).data_ptr() != self.all[name].data_ptr():
                self.all[name], self._stamps, self.changes = shard, None, self.changes + 1
                self.large |= {name: shard} if name in self.large else {}

    def constant_weights(self) -> dict[str, int | None]:
        """Return the checksums of the weights that are not carried."""
        return {name: it.checksum for name, it in self._idle.items() if name in self._weights}

    def look(self, *, is_audit: bool, fetch: Callable[[object], object] = id) -> None:
        """Carry the tensors that have changed. With idle tensors on a GPU, this waits for it once, in `fetch` if
        that is the one of `tensors.fetching`."""
        has_stamps = not is_audit and self._stamps == torch_private.stamps(self._awake.tensors)
        now = self._awake.take() if has_stamps else None
        fetch(now and now.joined)
        if now is not None and self._samples.digest() == now.digest() and self._sweep():
            return
        found = {name: it for name in self._idle if tensors.is_readable(it := shards.local_of(self.all[name]))}
        changed = []
        for (name, tensor), checksum in zip(found.items(), checksums(list(found.values())), strict=True):
            idle, stamp = self._idle[name], torch_private.stamp(tensor)
            idle.alarms += idle.stamp not in (None, stamp)
            changed += [name] if idle.checksum not in (None, checksum) or idle.alarms >= ALARMS else []
            idle.checksum, idle.stamp = checksum, stamp
        self.carry(changed)
        self._awake = Sampler(
            [it for name, it in found.items() if name in self._idle and not self._idle[name].is_sleepy]
        )
        self._stamps, self._samples = torch_private.stamps(self._awake.tensors), self._awake.take()
        data = [name for name, it in found.items() if it.is_cpu and name in self._idle and name not in self._weights]
        data.sort(key=lambda name: found[name].nbytes)
        totals = accumulate(max(found[name].nbytes, TENSOR_BYTES) for name in data)
        self._swept = [(total, found[name], self._idle[name]) for total, name in zip(totals, data, strict=True)]

    def _sweep(self) -> bool:
        """Return whether the tensors whose turn it is are unchanged."""
        self._looks += 1
        due = [it for it in self._swept if is_due(self._looks, it[0], SWEPT_BYTES) and tensors.is_readable(it[1])]
        return not due or checksums([it[1] for it in due]) == [it[2].checksum for it in due]
