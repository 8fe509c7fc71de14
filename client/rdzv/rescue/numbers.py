"""Find out whether the tensors of this worker are finite. Nothing here makes a collective."""

from __future__ import annotations

import cmath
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


def _by_device(given: Iterable[Tensor]) -> Iterable[list[Tensor]]:
    found = defaultdict(list)
    for it in map(shards.local_of, given):
        dense = it._values() if it.is_sparse else it
        if tensors.is_readable(dense) and dense.itemsize > 1 and dense.numel():
            found[dense.device].append(dense)
    return found.values()
