"""The body of a shard:

tensors   the elements of each, at a multiple of ALIGN
manifest  with its attachments; see rdzv.rescue.storage.core.manifest
table     JSON: a list of `Entry`
small     `torch.save` of all other state, which is read with `weights_only=True`. Long bytes are tensors there
rows      `values.encode` of the rows of a loop's other replicas, which arrive after the copy
"""

from __future__ import annotations

import io
import json
import math
import mmap
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext
from itertools import groupby
from typing import Any

import torch
from torch import Tensor

from rdzv.rescue.observer import unpacked
from rdzv.rescue.storage.core.label import HEAD, Label
from rdzv.rescue.storage.core.manifest import Part
from rdzv.rescue.storage.places.body import Body
from rdzv.rescue.worker.files import reading
from rdzv.rescue.worker.saved_step import with_changed_rows, with_more_rows
from rdzv.rescue.worker.stores.slots.chunks import BYTES_MAX
from rdzv.rescue.worker.tensor_keys import OTHER, Key
from rdzv.state import shards, tensors
from rdzv.state.errors import Refused
from rdzv.state.shards import locals_of

ALIGN = 64
LONG_BYTES, _BYTES = 16 << 10, "rdzv bytes"


class Entry(Part):
    @property
    def region(self) -> shards.Region:
        return tuple((begin, begin + size) for begin, size in zip(self.begin, self.shape, strict=True))

    def view(self, memory: Tensor) -> Tensor:
        """Return this tensor in the bytes of a slot or a file."""
        dtype = getattr(torch, self.dtype)
        return memory[self.at : self.at + math.prod(self.shape) * dtype.itemsize].view(dtype).view(tuple(self.shape))


def table_of(found: Mapping[Key, Tensor]) -> tuple[list[Entry], int]:
    """Return the places of these tensors, and the end of the last one."""
    table, at, begins = [], HEAD, dict[object, tuple[int, ...]]()
    for (key, it), local in zip(found.items(), locals_of(found.values()), strict=True):
        dtype = str(local.dtype).removeprefix("torch.")
        if (form := (shape := tuple(it.shape), shards.is_distributed(it) and shards.placing(it))) not in begins:
            begins[form] = _begin(it)
        table.append(Entry(*key, dtype, local.is_cpu, shape, begins[form], tuple(local.shape), at))
        at += -(-local.nbytes // ALIGN) * ALIGN
    return table, at


def _begin(tensor: Tensor) -> tuple[int, ...]:
    has_place = shards.is_distributed(tensor) and not any(it.is_partial() for it in tensor.placements)
    region = shards.shard_of("", tensor).region if has_place else None
    return (0,) * tensor.ndim if region is None else tuple(begin for begin, _ in region)


class Image:
    """A shard that is read. The descriptor may be closed afterwards."""

    def __init__(self, fd: int, label: Label) -> None:
        mapped = mmap.mmap(fd, label.end, access=mmap.ACCESS_COPY)  # torch wants to be able to write
        self.label, self._memory = label, torch.frombuffer(mapped, dtype=torch.uint8)
        entries = map(Entry._make, json.loads(mapped[label.table_at : label.small_at]))
        self.table = {(it.name, it.key): it for it in entries}
        self._mapped = mapped
        self._small = mapped[label.small_at : label.rows_at or label.end]
        self._rows = mapped[label.rows_at : label.end] if label.rows_at else b""

    def small(self) -> dict[str, Any]:
        """Return the record of the saved step, with the rows of this shard's ranks."""
        saved = unpacked_small(self._small)
        return with_more_rows(saved, unpacked(self._rows)) if self._rows else saved

    def body(self) -> Body:
        return Body(self.label, self._read)

    def _read(self, at: int, length: int) -> bytes:
        return self._mapped[at : at + length]

    def outline(self, key: Key) -> Tensor:
        """Return a tensor for its shape and type. Its elements may not have been fetched."""
        return self.table[key].view(self._memory)

    def tensor(self, key: Key) -> Tensor:
        return self.outline(key)

    def require_finite(self, reading: Callable[[], AbstractContextManager[None]] = nullcontext) -> None:
        """Raises Refused. Each read is in a block of `reading`. Neighbours are first read together, with their gaps."""
        for (_, is_checked, _), group in groupby(self.table.values(), _neighbourhood):
            first, last = (entries := list(group))[0], entries[-1]
            count = (last.at - first.at) // getattr(torch, first.dtype).itemsize + math.prod(last.shape)
            with reading():
                if not is_checked or tensors.is_finite(first._replace(shape=(count,)).view(self._memory)):
                    continue
                if not all(tensors.is_finite(it.view(self._memory)) for it in entries):
                    raise Refused(f"the state of step {self.label.name.step} is not finite")


def _neighbourhood(entry: Entry) -> tuple[str, bool, int]:
    return entry.dtype, entry.key != OTHER, entry.at // BYTES_MAX


@torch.no_grad()  # type: ignore[untyped-decorator]
def fill(targets: Mapping[Key, Tensor], images: Iterable[Image]) -> None:
    """Overwrite these tensors. At the same size one image has all their elements. Raises Refused."""
    places = {(it.name, it.key): it for it in table_of(targets)[0]}
    filled: dict[Key, set[shards.Region]] = {key: set() for key in targets}
    for image in images:
        for (key, place), local in zip(places.items(), locals_of(targets.values()), strict=True):
            if (entry := image.table.get(key)) is None or sum(map(shards.volume, filled[key])) == local.numel():
                continue
            if (entry.dtype, tuple(entry.whole)) != (place.dtype, place.whole):
                raise Refused(f"its {key[0]} has another shape or type")
            if (region := shards.overlap(entry.region, place.region)) is not None and region not in filled[key]:
                target = shards.cut(local.detach(), place.region, region)
                tensors.put_elements(target, shards.cut(image.tensor(key), entry.region, region))
                filled[key].add(region)
    for key, place in places.items():
        if sum(map(shards.volume, filled[key])) != math.prod(place.shape):
            raise Refused(f"its {key[0]} is sharded in another way")


def packed_small(small: dict[str, Any]) -> bytes:
    """`torch.save` takes ten times as long for bytes as for a tensor."""

    def row(found: dict[str, Any]) -> dict[str, Any]:
        long = {name: it for name, it in found.items() if type(it) is bytes and len(it) >= LONG_BYTES}
        return found | {name: (_BYTES, torch.frombuffer(bytearray(it), dtype=torch.uint8)) for name, it in long.items()}

    torch.save(with_changed_rows(small, row), file := io.BytesIO())
    return file.getvalue()


def unpacked_small(data: bytes) -> dict[str, Any]:
    def row(found: dict[str, Any]) -> dict[str, Any]:
        long = {name: it[1] for name, it in found.items() if type(it) is tuple and it[:1] == (_BYTES,)}
        return found | {name: bytes(tensors.bytes_of(it)) for name, it in long.items()}

    return with_changed_rows(reading.read(io.BytesIO(data)), row)
