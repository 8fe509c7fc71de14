"""Read the addresses and versions of the same tensors in each step, with one pass for each group of them."""

from __future__ import annotations

from collections.abc import Mapping
from operator import is_
from typing import NamedTuple

from torch import Tensor

from rdzv.compat import torch_private
from rdzv.rescue.worker.tensor_keys import Key
from rdzv.state import shards


class Stamps(NamedTuple):
    """An operation on a DTensor counts in its version, and one on its local tensor in that one's."""

    addresses: list[int]
    local_versions: list[int]
    outer_versions: list[int]


class StampedTensors:
    """The tensors of a shard, in groups by the way to their local elements."""

    def __init__(self, found: Mapping[Key, Tensor]) -> None:
        self.keys = list(found)
        self._all = list(found.values())
        self._plain: list[Tensor] = []
        self._distributed: list[Tensor] = []
        self._others: list[Tensor] = []  # of ZeRO-3 and FSDP1
        for tensor, local in zip(self._all, shards.locals_of(self._all), strict=True):
            if local is tensor:
                self._plain.append(tensor)
            elif type(tensor).__name__ == "DTensor":
                self._distributed.append(tensor)
            else:
                self._others.append(tensor)

    def are(self, found: Mapping[Key, Tensor]) -> bool:
        """Return whether these are the same objects, with the same keys."""
        return self.keys == list(found) and all(map(is_, self._all, found.values()))

    def read(self) -> Stamps:
        """Return the present stamps. Raises RuntimeError if a tensor has no address."""
        unwrapped = map(torch_private.local_of_distributed, self._distributed)
        local = [*self._plain, *unwrapped, *shards.locals_of(self._others)]
        return Stamps(*torch_private.stamps(local), torch_private.versions(self._distributed + self._others))
