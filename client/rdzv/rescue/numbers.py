"""Reduce the tensors of this worker to what shows that they are wrong. Nothing here makes a collective."""

from __future__ import annotations

import cmath
import zlib
from collections import defaultdict
from collections.abc import Iterable

import torch
from torch import Tensor

from rdzv.state import shards, tensors


def is_capturing() -> bool:
    """Return whether a CUDA graph is being recorded, so that no value can be read."""
    return bool(torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing())


def are_finite(given: Iterable[Tensor]) -> bool:
    """Return whether this worker's elements of these tensors are finite. It reads one number from each GPU."""
    with torch.no_grad():
        for found in _by_device(given):
            is_fused = found[0].is_cuda and not any(it.is_complex() for it in found)
            parts = torch._foreach_norm(found) if is_fused else [it.sum() for it in found]
            # Finite elements may have a sum that overflows.
            if not cmath.isfinite(torch.stack(parts).sum().item()) and not all(it.isfinite().all() for it in found):
                return False
    return True


def checksum(given: Iterable[Tensor]) -> int:
    """Return a number that changes with any single bit of these tensors. Sums of integers are the same in any order."""
    value = 0
    with torch.no_grad():
        for found in _by_device(given):
            words = (
                it.detach().contiguous().view(-1).view(torch.int16 if it.itemsize == 2 else torch.int32) for it in found
            )
            sums = torch.stack([it.sum(dtype=it.dtype) for it in words])  # a wider type would need a copy
            value = zlib.crc32(repr(sums.tolist()).encode(), value)
    return value


def _by_device(given: Iterable[Tensor]) -> Iterable[list[Tensor]]:
    found = defaultdict(list)
    for it in map(shards.local_of, given):
        dense = it._values() if it.is_sparse else it
        if tensors.is_readable(dense) and dense.itemsize > 1 and dense.numel():
            found[dense.device].append(dense)
    return found.values()
