"""Find plain tensors whose memory overlaps, and make a tensor in the memory of another.

Only addresses count. torch does not record the origin of `detach()`, `.data` or a tensor from numpy.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Mapping
from itertools import accumulate
from typing import Any, Generic, NamedTuple, TypeVar

import torch
from torch import Tensor

from rdzv.state import tensors

Key = TypeVar("Key")


class Layout(NamedTuple):
    """Where the elements of a tensor are. A capture stores this as a list."""

    dtype: str
    shape: list[int]
    strides: list[int]
    offset: int  # in bytes, from an origin


def layout_of(tensor: Tensor, origin: int) -> list[Any]:
    """Return the fields of a `Layout`. `origin` is an address."""
    return [str(tensor.dtype), list(tensor.shape), list(tensor.stride()), tensor.data_ptr() - origin]


def view_in(origin: Tensor, layout: Layout) -> Tensor:
    """Return a tensor in the memory of `origin`. Raises ValueError if it does not fit there.

    The result has its own version counter, as `.data` has, so a write to it never invalidates a backward pass.
    """
    dtype = getattr(torch, layout.dtype.removeprefix("torch."))
    first, misalignment = divmod(origin.storage_offset() * origin.element_size() + layout.offset, dtype.itemsize)
    elements = 1 + sum((size - 1) * stride for size, stride in zip(layout.shape, layout.strides, strict=True))
    if misalignment or not 0 <= layout.offset <= bytes_spanned(origin) - elements * dtype.itemsize:
        raise ValueError("it does not fit into the memory that it has shared")
    view = torch.empty(0, dtype=dtype, device=origin.device)
    return view.set_(origin.untyped_storage(), first, layout.shape, layout.strides)


def has_memory(tensor: Tensor) -> bool:
    return tensors.is_readable(tensor) and tensor.numel() > 0


def bytes_spanned(tensor: Tensor) -> int:
    """Return the distance from the first element to the end of the last one."""
    return int(tensor.nbytes if tensor.is_contiguous() else tensors.span(tensor) * tensor.element_size())


def is_same_view(one: Tensor, other: Tensor) -> bool:
    return layout_of(one, 0) == layout_of(other, 0)


def covers(whole: Tensor, part: Tensor) -> bool:
    """Return whether each byte of `part` belongs to an element of `whole`."""
    offset = part.data_ptr() - whole.data_ptr()
    size = bytes_spanned(whole)
    if whole.device != part.device or not 0 <= offset <= size - bytes_spanned(part):
        return False
    return size == whole.nbytes or is_same_view(whole, part)


class SpanIndex(Generic[Key]):
    """Tensors in the order of the addresses that they had when the index was made."""

    def __init__(self, found: Mapping[Key, Tensor]) -> None:
        """Of several tensors with the same memory, the first one is the owner."""
        self.tensors = found
        starts = map(Tensor.data_ptr, found.values())
        negative_sizes = [-bytes_spanned(tensor) for tensor in found.values()]
        self._keys: list[Key] = []  # only of tensors that no other one covers
        self._starts: list[int] = []
        self._ends: list[int] = []
        groups: dict[Key, list[Key]] = {}
        first = furthest = 0
        for start, negative_size, _, key in sorted(zip(starts, negative_sizes, range(len(found)), found, strict=True)):
            if not start or not negative_size:
                continue
            if start >= furthest:
                first = len(self._keys)
            else:
                groups.setdefault(self._keys[first], [self._keys[first]]).append(key)
                if covers(found[self._keys[-1]], found[key]):
                    continue
            self._keys.append(key)
            self._starts.append(start)
            self._ends.append(start - negative_size)
            furthest = max(furthest, start - negative_size)
        self._furthest = list(accumulate(self._ends, max))
        self.groups = list(groups.values())  # of two or more tensors that overlap, each with its lowest one first

    def overlapping(self, tensor: Tensor) -> Iterator[Key]:
        """Yield the owners of memory between the first and the last element of a tensor."""
        start = tensor.data_ptr()
        at = bisect_left(self._starts, start + bytes_spanned(tensor)) - 1
        while at >= 0 and self._furthest[at] > start:
            owner = self.tensors[self._keys[at]]
            if self._ends[at] > start and owner.data_ptr() == self._starts[at] and owner.device == tensor.device:
                yield self._keys[at]
            at -= 1

    def overlaps(self, tensor: Tensor) -> bool:
        return next(self.overlapping(tensor), None) is not None

    def meets(self, other: SpanIndex[Any]) -> bool:
        """Return whether one of these tensors may overlap one of another index. This reads no tensor."""
        for start, end in zip(self._starts, self._ends, strict=True):
            if (count := bisect_left(other._starts, end)) and other._furthest[count - 1] > start:
                return True
        return False

    def owner_of(self, tensor: Tensor) -> Key | None:
        """Return the tensor that has all elements of this one, which may be itself."""
        for key in self.overlapping(tensor):
            if covers(self.tensors[key], tensor):
                return key
        return None
