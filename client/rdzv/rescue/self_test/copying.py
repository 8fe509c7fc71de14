"""Measure the copy of a shard into a slot, alone and beside all-reduces. It runs in a worker of the self-test."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import torch

from rdzv.rescue.storage.core.label import Label, Name
from rdzv.rescue.storage.places.slots import Slot
from rdzv.rescue.worker.stores.slots.copier import Copier
from rdzv.rescue.worker.stores.slots.image import Image
from rdzv.rescue.worker.stores.slots.parts import ShardTensors
from rdzv.rescue.worker.stores.slots.tail import Tail
from rdzv.state.errors import Refused
from rendezvousd.common.memory_file import memory_file

SHARD_BYTES = 32 << 20
_LABEL = Label(
    name=Name(generation=1, number=1, step=1, token=""), training="", ranks=(0,), world_size=1, is_portable=False
)


@dataclass(frozen=True, kw_only=True)
class Times:
    """In seconds."""

    copy: float
    collective: float
    both: float
    pin: float  # for each GB, while the other ranks pin too; 0: nothing is pinned


def measure(device: torch.device, all_reduce: Callable[[], None]) -> Times:
    """All ranks call this. Raises Refused if the copy is wrong, and OSError."""
    state = torch.arange(SHARD_BYTES // 4, dtype=torch.int32)
    copier = Copier(ShardTensors(found={("weight", "state"): state.to(device, copy=True)}))
    slot = Slot(memory_file("rdzv-slot"))

    def timed(*, copies: bool, reduces: bool) -> float:
        all_reduce()  # the ranks begin together
        began_at = time.monotonic()
        copy = thread.submit(copier.copy, copier.mark(), Tail(b""), slot, _LABEL) if copies else None
        if reduces:
            all_reduce()
        if copy is not None:
            copy.result()
        return time.monotonic() - began_at

    try:
        with ThreadPoolExecutor(1) as thread:
            timed(copies=True, reduces=False)  # it allocates the slot
            all_reduce()
            copier.prepare()
            copier.slots.wait()
            mapped = copier.slots.by_fd[slot.fd]
            times = Times(
                copy=timed(copies=True, reduces=False),
                collective=timed(copies=False, reduces=True),
                both=timed(copies=True, reduces=True),
                pin=1e9 * mapped.pinning_s / max(1, mapped.pinned_bytes),
            )
        if (label := slot.label()) is None or not torch.equal(Image(slot.fd, label).tensor(("weight", "state")), state):
            raise Refused("the copy has other values than its source")
        return times
    finally:
        copier.release([slot])
        os.close(slot.fd)
