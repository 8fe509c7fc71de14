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


def are_finite(given: Iterable[Tensor], *, may_mask: bool = False) -> bool:
    """Return whether this worker's elements of these tensors are finite. It reads one number from each GPU.
    `may_mask`: only NaN counts, because a mask or a bound may be infinite."""

    def is_finite(it: Tensor) -> bool:
        return not it.isnan().any() if may_mask else bool(it.isfinite().all())

    with torch.no_grad():
        for found in _by_device(given):
            # On a CPU, sums are quickest. But finite elements may have a sum that overflows.
            total = sum(it.sum().item() for it in found) if found[0].is_cpu else _greatest(found).item()
            if not cmath.isfinite(total) and not all(map(is_finite, found)):
                return False
    return True


class GpuCheck:
    """Begins a check of tensors on GPUs. Its result arrives during a wait that the caller has anyway."""

    def __init__(self, given: list[Tensor]) -> None:
        with torch.no_grad():
            self._results = [
                (_greatest(it).to("cpu", non_blocking=True), torch.cuda.current_stream(it[0].device).record_event())
                for it in _by_device(given)
            ]

    def is_finite(self) -> bool:
        """Return the result. This waits only if a GPU has not reached the check."""
        for _, event in self._results:
            if not event.query():
                event.synchronize()
        return all(cmath.isfinite(it.item()) for it, _ in self._results)


def are_on_gpus(given: list[Tensor]) -> bool:
    return bool(given) and all(it.is_cuda for it in given)


def _greatest(found: list[Tensor]) -> Tensor:
    """Unlike a sum, the greatest magnitude cannot overflow. A NaN counts as the greatest."""
    inexact = [it for it in found if it.is_floating_point() or it.is_complex()]
    return torch.stack(torch._foreach_norm(inexact, torch.inf)).max() if inexact else found[0].new_zeros(())


def _by_device(given: Iterable[Tensor]) -> Iterable[list[Tensor]]:
    found = defaultdict(list)
    for it in map(shards.local_of, given):
        dense = it._values() if it.is_sparse else it
        if tensors.is_readable(dense) and dense.itemsize > 1 and dense.numel():
            found[dense.device].append(dense)
    return found.values()
