"""Find out whether the tensors of this worker are finite. Nothing here makes a collective."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import chain, compress, islice, repeat
from operator import attrgetter, gt, mul, not_
from typing import Any, NamedTuple

import torch
from torch import Tensor

from rdzv.compat import native, torch_private
from rdzv.compat.swallowed import log_swallowed
from rdzv.state import clock, shards, tensors
from rdzv.state.shards import locals_of

JOINED, JOINED_BYTES = 64, 16 << 10
_DTYPE = attrgetter("dtype")
_DEVICE = attrgetter("device")
_NBYTES = attrgetter("nbytes")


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
        local = locals_of(given)
        alike = _as_alike(local)
        groups = _by_device(local) if alike is None else {alike.tensors[0].device: alike.tensors}
        with torch.no_grad():
            for device, found in groups.items():
                found = _joined(found, alike) if device.type == "cpu" else found
                # The greatest magnitude cannot overflow. On a CPU, it would take several times as long.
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


class _Alike(NamedTuple):
    """Readable tensors of one type on one device."""

    tensors: list[Tensor]
    addresses: list[int]


def _as_alike(local: list[Tensor]) -> _Alike | None:
    """The gradients of a step are nearly always alike, so one of them is examined for all. None: these are not."""
    if len(set(map(type, local))) != 1 or not tensors.is_plain(local[0]):
        return None
    try:
        addresses = list(map(Tensor.data_ptr, local))
    except RuntimeError:  # one is sparse
        log_swallowed()
        return None
    if len(set(map(_DTYPE, local))) != 1 or len(set(map(_DEVICE, local))) != 1:
        return None
    if not all(addresses):  # one is empty, or FSDP has freed it
        local = list(compress(local, addresses))
        addresses = list(filter(None, addresses))
    if not list(_readable(local[:1])):
        return None
    offsets = list(map(Tensor.storage_offset, local))
    if any(offsets) and not all(map(gt, addresses, map(mul, offsets, repeat(local[0].itemsize)))):
        return None  # a view of freed memory has its offset as its address
    return _Alike(local, addresses)


def _joined(found: list[Tensor], alike: _Alike | None) -> list[Tensor]:
    """A CPU has no fused norm, and copies a small tensor faster than it computes a norm of it."""
    if len(found) <= JOINED:
        return found
    sizes = list(map(_NBYTES, found))
    is_small = list(map(gt, repeat(JOINED_BYTES), sizes))
    small = list(compress(found, is_small))
    large = list(compress(found, map(not_, is_small)))
    starts = range(0, len(small), JOINED)
    if alike is None or not all(map(Tensor.is_contiguous, small)):
        return large + [torch_private.flat_copy(small[at : at + JOINED]) for at in starts]
    memories = native.memories_at(list(compress(alike.addresses, is_small)), compress(sizes, is_small))
    blocks = (bytearray().join(islice(memories, JOINED)) for _ in starts)
    return large + [torch.frombuffer(block, dtype=found[0].dtype) for block in blocks]


def _by_device(local: list[Tensor]) -> dict[torch.device, list[Tensor]]:
    found = defaultdict(list)
    for it in _readable(local):
        found[it.device].append(it)
    return found
