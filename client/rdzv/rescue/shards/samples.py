"""Samples of many tensors that are compared in each step. Unlike rdzv.state.changes, this runs kernels on a GPU."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

from rdzv.state import tensors, torch_private


class Views:
    """Views of some elements of each tensor, from near its beginning to its end."""

    def __init__(self, found: Sequence[Tensor], kinds: Sequence[Sequence[int]] | None = None) -> None:
        """`kinds`: see `by_kind`. A copy on another device takes those of its source."""
        self.kinds = by_kind(found, range(len(found))) if kinds is None else kinds
        self._views = [[_sample(found[at].detach()) for at in kind] for kind in self.kinds]

    def copy(self) -> list[Tensor]:
        """This does not wait for a GPU."""
        with torch.no_grad():
            return list(map(torch_private.flat_copy, self._views))

    def have(self, copies: Sequence[Tensor]) -> bool:
        return list(map(tensors.bytes_of, copies)) == list(map(tensors.bytes_of, self.copy()))


class Constant:
    """Tensors that must not change."""

    def __init__(self, found: Sequence[Tensor]) -> None:
        self._addresses, self._views = _addresses(found), Views(found)
        self._copies = self._views.copy()

    def holds(self, found: Sequence[Tensor]) -> bool:
        if self._addresses != (addresses := _addresses(found)):
            self._addresses, self._views = addresses, Views(found)
        return self._views.have(self._copies)


def by_kind(found: Sequence[Tensor], places: Iterable[int]) -> list[list[int]]:
    """Group the places of tensors that have elements, by type and device."""
    kinds = defaultdict(list)
    for at in places:
        if found[at].numel():
            kinds[found[at].dtype, found[at].device].append(at)
    return list(kinds.values())


def _addresses(found: Sequence[Tensor]) -> list[int]:
    return list(map(Tensor.data_ptr, found))


def _sample(tensor: Tensor) -> Tensor:
    """It goes by indices, because a tensor and its copy may have different strides."""
    steps = [max(1, (size - 1) // (1 if at else tensors.SAMPLE)) for at, size in enumerate(tensor.shape)]
    return tensor[tuple(slice((size - 1) % step, None, step) for size, step in zip(tensor.shape, steps, strict=True))]
