"""Describe a tensor as a part of a whole. A replica is the shard that covers its whole tensor."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, TypeAlias

from torch import Tensor
from torch.nn import Parameter

from rdzv.compat import fsdp, torch_private

Region: TypeAlias = tuple[tuple[int, int], ...]  # begin and end in each dimension of the whole tensor

# Frameworks that show only a rank's elements, and not where they belong, by an attribute of their parameters.
_PRIVATE_MARKS = ("ds_id", *fsdp.MARKS)
_LOCAL_MARKS = frozenset(("ds_tensor", *fsdp.LOCAL_MARKS))
_PRIVATE_KINDS = ("ZeroRedundancyOptimizer", "FullyShardedDataParallel")


@dataclass(frozen=True, slots=True)
class Shard:
    """The part of a tensor that this worker has."""

    key: str
    shape: tuple[int, ...]  # of the whole tensor
    region: Region | None  # None: only its framework knows
    local: Tensor  # a view

    @property
    def is_replica(self) -> bool:
        return self.region is not None and volume(self.region) == math.prod(self.shape)


def shard_of(key: str, tensor: Tensor) -> Shard:
    """This needs no collective."""
    shape = tuple(tensor.shape)
    if is_distributed(tensor):
        chunk = tensor.__create_chunk_list__()[0]
        region = tuple((begin, begin + size) for begin, size in zip(chunk.offsets, chunk.sizes, strict=True))
        return Shard(key, shape, region, tensor.to_local())
    is_private = any(hasattr(tensor, name) for name in _PRIVATE_MARKS)
    return Shard(key, shape, None if is_private else tuple((0, size) for size in shape), tensor)


def local_of(tensor: Tensor) -> Tensor:
    """Return the elements that this worker has of a DTensor, of a parameter of ZeRO-3 or FSDP1, or of a replica."""
    if (kind := type(tensor)) is Tensor or (kind is Parameter and _LOCAL_MARKS.isdisjoint(tensor.__dict__)):
        return tensor
    if kind.__name__ == "DTensor":
        return torch_private.local(tensor)
    local: Tensor | None = getattr(tensor, "ds_tensor", fsdp.local_shard(tensor))
    if local is None and fsdp.is_flat(
        tensor
    ):  # before its first forward pass, which gives it other elements for a while
        return tensor.data
    return torch_private.local(tensor) if local is None else local


def shards_of(tensors: Mapping[str, Tensor]) -> list[Shard]:
    return [shard_of(key, it) for key, it in tensors.items()]


def is_distributed(value: object) -> bool:
    """Return whether this is a DTensor. Importing its class takes a second."""
    return type(value) not in (Tensor, Parameter) and isinstance(value, Tensor) and hasattr(value, "to_local")


def is_chunk(tensor: Tensor) -> bool:
    """Return whether this is a DTensor that only the last dimension of its mesh cuts, into one block for each rank."""
    *outer, last = getattr(tensor, "placements", [None])
    return type(last).__name__ == "Shard" and all(it.is_replicate() for it in outer)


def placing(tensor: Tensor) -> object:
    """Return a key that is equal for DTensors that are cut in the same way, whatever their shapes."""
    return id(tensor.device_mesh), tensor.placements


def is_sharded(tensors: Mapping[Any, Tensor]) -> bool:
    """Return whether a worker needs others to read these tensors: FSDP, tensor parallelism, ZeRO-3."""
    return any(map(is_distributed, tensors.values())) or not all(it.is_replica for it in shards_of(tensors))


def has_private_shards(value: Any) -> bool:
    """Return whether each rank has a part of this object that `state_dict()` does not show as a DTensor."""
    is_known = any(kind.__name__ in _PRIVATE_KINDS for kind in type(value).__mro__)
    return is_known or hasattr(type(value), "consolidate_state_dict")


def volume(region: Region) -> int:
    return math.prod(end - begin for begin, end in region)


def covers(regions: Iterable[Region], shape: tuple[int, ...]) -> bool:
    """Return whether these regions are all of a tensor. They must come from one mesh: then two of them are equal, or do
    not overlap."""
    return sum(map(volume, set(regions))) >= math.prod(shape)


def overlap(one: Region, other: Region) -> Region | None:
    region = tuple((max(a[0], b[0]), min(a[1], b[1])) for a, b in zip(one, other, strict=True))
    return region if all(begin < end for begin, end in region) else None


def cut(local: Tensor, held: Region, wanted: Region) -> Tensor:
    """Return a region of the whole tensor from a local one, which has the region `held`."""
    if wanted == held:
        return local
    return local[tuple(slice(begin - at, end - at) for (begin, end), (at, _) in zip(wanted, held, strict=True))]


def locals_of(found: Iterable[Tensor]) -> list[Tensor]:
    """Return `local_of` each tensor. The usual kinds need no Python call."""
    listed = list(found)
    kinds = set(map(type, listed)) - {Tensor}
    if not kinds:
        return listed
    if all(kind.__name__ == "DTensor" for kind in kinds):
        unwrap = torch_private.local_of_distributed
        return [tensor if type(tensor) is Tensor else unwrap(tensor) for tensor in listed]
    return [tensor if type(tensor) is Tensor else local_of(tensor) for tensor in listed]
