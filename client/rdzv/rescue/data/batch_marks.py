"""Some elements of a batch, which show whether the next round gets the same one."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any

import torch
from torch import Tensor

from rdzv.compat.swallowed import suppress
from rdzv.state import tensors

ELEMENTS = 256  # of a tensor
LEAVES = 32  # of a batch


def sample_of(batch: Any) -> list[Any]:
    """Return some elements of the first tensors and values of a batch. It does not wait for a GPU."""
    return list(islice(_leaves(batch), tensors.SPREAD))


def tensors_in(batch: Any) -> Iterator[Tensor]:
    """The same without texts and numbers, which may be times or temporary paths."""
    return (it for it in islice(_leaves(batch), LEAVES) if isinstance(it, Tensor))


def is_sample_of(sample: list[Any], batch: Any) -> bool:
    return are_equal(sample, sample_of(batch))


def are_equal(sample: list[Any], other: list[Any]) -> bool:
    return bytes_of(sample) == bytes_of(other)


def bytes_of(sample: list[Any]) -> bytes:
    return b"".join(tensors.bytes_of(it) if isinstance(it, Tensor) else repr(it).encode() for it in sample)


def _leaves(batch: Any) -> Iterator[Any]:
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
