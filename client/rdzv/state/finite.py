"""Find out whether the tensors of this worker are finite. Nothing here makes a collective."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import chain, compress, repeat
from operator import attrgetter, gt, mul, not_
from typing import Any

import torch
from torch import Tensor

from rdzv.compat import torch_private
from rdzv.state import clock, shards, tensors
from rdzv.state.shards import locals_of

JOINED, JOINED_BYTES = 64, 16 << 10
_KIND = attrgetter("dtype", "device", "layout")


def is_capturing() -> bool:
    """Return whether a CUDA graph is being recorded, so that no value can be read."""
    return bool(torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing())


def are_finite(given: Iterable[Tensor], *, may_mask: bool = False) -> bool:
    """Return whether this worker's elements of these tensors are finite. It reads one number from each GPU.
    `may_mask`: only NaN counts, because a mask or a bound may be infinite."""
    given = list(given)
    return Norms(given).is_finite() or (may_mask and not any(it.isnan().any() for it in _readable(given)))


class Norms:
    """Begins to compute a norm of each tensor. A GPU's result arrives during a wait that the caller has anyway."""

    def __init__(self, given: list[Tensor]) -> None:
        self._norms, self._events, self._on_cpu = list[Tensor](), list[Any](), list[list[Tensor]]()
        with torch.no_grad():
            for device, found in _by_device(given).items():
                # The greatest magnitude cannot overflow. On a CPU, it would take several times as long.
                found = _joined(found) if device.type == "cpu" else found
                norms = torch.stack(torch_private.norms(found, 2 if device.type == "cpu" else torch.inf))
                self._norms.append(norms.to("cpu", non_blocking=device.type == "cuda"))
                self._events += [torch.cuda.current_stream(device).record_event()] if device.type == "cuda" else []
                self._on_cpu.append(found if device.type == "cpu" else [])

    def query(self) -> bool:
        return all(it.query() for it in self._events)

    def synchronize(self) -> None:
        for it in (it for it in self._events if not it.query()):
            with clock.waiting():
                it.synchronize()

    def values(self) -> list[float]:
        """Return the norms. This waits only if a GPU has not reached them."""
        self.synchronize()
        return list(chain.from_iterable(map(Tensor.tolist, self._norms)))

    def is_finite(self) -> bool:
        """On a CPU, finite elements may have a norm that overflows."""
        self.synchronize()
        for norms, on_cpu in zip(self._norms, self._on_cpu, strict=True):
            if not math.isfinite(sum(norms.tolist())) and not (on_cpu and all(it.isfinite().all() for it in on_cpu)):
                return False
        return True


def are_on_gpus(given: list[Tensor]) -> bool:
    return bool(given) and all(map(attrgetter("is_cuda"), given))


def _readable(given: Iterable[Tensor]) -> Iterator[Tensor]:
    for it in map(shards.local_of, given):
        dense = torch_private.sparse_values(it) if it.is_sparse else it
        is_inexact = dense.is_floating_point() or dense.is_complex()
        if tensors.is_readable(dense) and is_inexact and dense.itemsize > 1 and dense.numel():
            yield dense


def _joined(found: list[Tensor]) -> list[Tensor]:
    """A CPU has no fused norm, and copies a small tensor faster than it computes a norm of it."""
    if len(found) <= JOINED:
        return found
    is_small = list(map(gt, repeat(JOINED_BYTES), map(attrgetter("nbytes"), found)))
    small, large = list(compress(found, is_small)), list(compress(found, map(not_, is_small)))
    return large + [torch_private.flat_copy(small[at : at + JOINED]) for at in range(0, len(small), JOINED)]


def _by_device(given: list[Tensor]) -> dict[torch.device, list[Tensor]]:
    """The gradients of a step are nearly always alike, so one of them is examined for all."""
    local = locals_of(given)
    is_alike = len(set(map(type, local))) == 1 and len(set(map(_KIND, local))) == 1
    if (
        is_alike
        and (filled := list(filter(Tensor.numel, local)))
        and not filled[0].is_sparse
        and list(_readable(filled[:1]))
    ):
        offsets = map(mul, map(Tensor.storage_offset, filled), repeat(filled[0].itemsize))
        if all(map(gt, map(Tensor.data_ptr, filled), offsets)):  # FSDP has freed none
            return {filled[0].device: filled}
    found = defaultdict(list)
    for it in _readable(local):
        found[it.device].append(it)
    return found
