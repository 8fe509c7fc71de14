"""Find out whether the tensors of this worker are finite. Nothing here makes a collective."""

from __future__ import annotations

import cmath
from collections import defaultdict
from collections.abc import Iterable

import torch
from torch import Tensor

from rdzv.state import shards, tensors, torch_private


def is_capturing() -> bool:
    """Return whether a CUDA graph is being recorded, so that no value can be read."""
    return bool(torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing())


def are_finite(given: Iterable[Tensor], *, may_mask: bool = False) -> bool:
    """Return whether this worker's elements of these tensors are finite. It reads one number from each GPU.
    `may_mask`: -inf counts as finite."""

    def is_finite(it: Tensor) -> bool:
        return bool(it.max() < torch.inf if may_mask and it.is_floating_point() else it.isfinite().all())

    with torch.no_grad():
        for found in _by_device(given):
            # Finite elements may have a sum that overflows.
            if not cmath.isfinite(_total(found).item()) and not all(map(is_finite, found)):
                return False
    return True


class EarlyCheck:
    """Begins a check on a GPU. Its result arrives during a wait that the caller has anyway."""

    def __init__(self, given: list[Tensor]) -> None:
        self._stamps: set[tuple[int, int]] = set()
        with torch.no_grad():
            groups = list(_by_device(given))
            if len(groups) == 1 and groups[0][0].is_cuda:
                self._total = _total(groups[0]).to("cpu", non_blocking=True)
                self._event = torch.cuda.current_stream(groups[0][0].device).record_event()
                self._stamps = _stamps(given)

    def proves_finite(self, given: list[Tensor]) -> bool:
        """Return whether these tensors were finite, and have not changed since. It does not wait."""
        is_known = bool(self._stamps) and _stamps(given) <= self._stamps and self._event.query()
        return is_known and cmath.isfinite(self._total.item())


def _stamps(given: list[Tensor]) -> set[tuple[int, int]]:
    return {(id(it), torch_private.version(it)) for it in given}


def _total(found: list[Tensor]) -> Tensor:
    is_fused = found[0].is_cuda and not any(it.is_complex() for it in found)
    return torch.stack(torch._foreach_norm(found) if is_fused else [it.sum() for it in found]).sum()


def _by_device(given: Iterable[Tensor]) -> Iterable[list[Tensor]]:
    found = defaultdict(list)
    for it in map(shards.local_of, given):
        dense = it._values() if it.is_sparse else it
        if tensors.is_readable(dense) and dense.itemsize > 1 and dense.numel():
            found[dense.device].append(dense)
    return found.values()
