"""Some elements of a batch, which show whether the next round gets the same one."""

from __future__ import annotations

import zlib
from collections import UserDict
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any

import torch
from torch import Tensor

from rdzv.compat.swallowed import suppress
from rdzv.rescue.data.ways import Mark
from rdzv.state import tensors

ELEMENTS = 256  # of a tensor
LEAVES = 32  # of a batch


class Fetched:
    """A batch that a pass has returned. Most need no mark, so that is computed on demand."""

    def __init__(self, sample: list[Any], indexes: object = None, mark: Mark | None = None) -> None:
        self.sample = sample
        self._indexes = indexes
        self._mark = mark

    @property
    def mark(self) -> Mark:
        if self._mark is None:
            is_at_hand = self.sample and all(leaf.is_cpu for leaf in self.sample if isinstance(leaf, Tensor))
            self._mark = Mark(zlib.crc32(bytes_of(self.sample)) if is_at_hand else None, checksum_of(self._indexes))
        return self._mark


def checksum_of(indexes: object) -> int | None:
    """Return that of the first indexes of a batch. None: they are no numbers or texts."""
    found = indexes[:LEAVES] if type(indexes) is list else [indexes]
    is_plain = all(type(index) in (int, str) or type(index).__module__ == "numpy" for index in found)
    return zlib.crc32(repr(found).encode()) if is_plain else None


def sample_of(batch: Any) -> list[Any]:
    """Return some elements of the first tensors and values of a batch. It does not wait for a GPU."""
    return list(islice(_leaves(batch), tensors.SPREAD))


def tensors_in(batch: Any) -> Iterator[Tensor]:
    """The same without texts and numbers, which may be times or temporary paths."""
    return (it for it in islice(_leaves(batch), LEAVES) if isinstance(it, Tensor))


def has_rows(batch: Any) -> bool:
    """Return whether a batch has several samples. That of a tokenizer is a UserDict."""
    first = next(tensors.leaves(batch.data if isinstance(batch, UserDict) else batch), None)
    return first is not None and first.ndim > 0 and first.size(0) > 1


def is_sample_of(sample: list[Any], batch: Any) -> bool:
    return are_equal(sample, sample_of(batch))


def are_equal(sample: list[Any], other: list[Any]) -> bool:
    return bytes_of(sample) == bytes_of(other)


def bytes_of(sample: list[Any]) -> bytes:
    return b"".join(tensors.bytes_of(it) if isinstance(it, Tensor) else repr(it).encode() for it in sample)


def _leaves(batch: Any) -> Iterator[Any]:
    batch = tensors.without_subclass(batch)
    if tensors.is_plain(batch):
        yield tensors.sample(batch, ELEMENTS).clone()
    elif type(batch) in tensors.CONSTANT:
        yield batch
    elif isinstance(batch, Mapping | list | tuple):
        with suppress(Exception):  # a mapping of the script may compute its values
            for it in batch.values() if isinstance(batch, Mapping) else batch:
                yield from _leaves(it)
    elif type(batch).__module__ == "numpy":
        with suppress(AttributeError, TypeError, ValueError):  # it has no numbers that torch knows
            yield torch.from_numpy(batch.flat[:: 1 + batch.size // ELEMENTS].copy())
