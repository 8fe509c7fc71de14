"""Free a worker's slots when its node runs short of memory, before the kernel kills for them.

The worker does this and not its launcher, because only the worker can unpin a slot and stop a copy into it.
"""

from __future__ import annotations

import math
import os
import threading
import time
from collections.abc import Callable, Sequence

from rdzv.compat.swallowed import log_swallowed, suppress
from rdzv.rescue.storage.places.slots import Slot
from rdzv.rescue.worker import job
from rdzv.rescue.worker.stores.slots import pace
from rendezvousd.common import memory

STEADY_BYTES = 16 << 20  # a smaller change of the free memory is no new peak

_watches: list[MemoryWatch] = []
os.register_at_fork(after_in_child=_watches.clear)


class MemoryWatch:
    """A thread that follows the node's memory. It outlasts its training, because the script may then gather a model."""

    def __init__(self, slots: Sequence[Slot], free_slots: Callable[[], None]) -> None:
        stop()
        self._slots, self._free_slots = slots, free_slots
        self._first_inodes = self._inodes()
        self.workers = int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
        self._expected = 0  # bytes in the slots; 0: they stay. Until the first copy, the worker may load them
        self._lowest = math.inf  # of the memory that processes have left, whatever the slots had
        self.wants_write = False  # until the owner resets this
        self._scarce_bytes: float | None = None  # see `pace.scarce_below`
        self._scarce_at = -math.inf
        self._has_ended = threading.Event()
        self._thread = threading.Thread(target=self._follow, name="rdzv-memory", daemon=True)
        self._thread.start()
        _watches.append(self)

    @property
    def is_scarce(self) -> bool:
        """Whether the node has had a warning lately. The job then saves each step, as it does after a fault."""
        return time.monotonic() < self._scarce_at + pace.PROBATION_S

    def room(self, *, is_first: bool = True) -> float:
        """Return the bytes that the slots of this node may take."""
        if job.present().lacks_memory:
            return 0
        if (free := memory.free_bytes()) is None:
            return math.inf
        copy_bytes = job.present().copy_bytes if is_first else 0  # those give way
        own = self.workers * self._allocated_bytes() + copy_bytes
        return pace.room_for_slots(free + own, surge_bytes=self._level() - self._lowest)

    def guard(self, slot_bytes: int) -> None:
        """Watch slots that will take this much for each worker."""
        if slot_bytes != self._expected:
            self._scarce_bytes = None
        self._expected = slot_bytes

    def end(self) -> None:
        self._has_ended.set()
        self._thread.join()

    def _inodes(self) -> list[int] | None:
        """A script may close all descriptors after its training, and open files with the same numbers."""
        with suppress(OSError):
            return [os.fstat(it.fd).st_ino for it in self._slots]
        return None

    def _allocated_bytes(self) -> int:
        return sum(it.allocated_bytes for it in self._slots)

    def _level(self) -> int:
        level = memory.free_or_shared_bytes() or 0
        self._lowest = min(self._lowest, level)
        return level

    def _note_spare(self, spare_bytes: int, *, coming_bytes: int) -> None:
        """`coming_bytes`: of slots that are not allocated yet. Their growth is no warning."""
        scarce_bytes = self._scarce_bytes
        if scarce_bytes is None:
            self._scarce_bytes = pace.scarce_below(max(spare_bytes - coming_bytes, spare_bytes / 4), is_first=True)
        elif spare_bytes < scarce_bytes:
            self._scarce_bytes = pace.scarce_below(spare_bytes, is_first=False)
            self._scarce_at = time.monotonic()
            self.wants_write = True

    def _follow(self) -> None:
        free_at_level = math.inf
        while (free := memory.free_bytes()) is not None and self._inodes() == self._first_inodes:
            try:
                allocated = self._allocated_bytes() if self._expected else 0
            except OSError:  # the script has just closed them
                log_swallowed()
                return
            reserve = self._expected and pace.reserve(self.workers * max(self._expected, allocated))
            if free < reserve:
                self._expected = 0
                self._free_slots()
            elif self._expected:
                self._note_spare(free - reserve, coming_bytes=self.workers * max(0, self._expected - allocated))
            if abs(free - free_at_level) >= STEADY_BYTES:
                free_at_level = free
                self._level()
            if self._has_ended.wait(pace.look_again_s(free - reserve, self.workers)):
                return


def stop() -> None:
    """Leave the slots alone from now on. Call this before a snapshot is read from them."""
    while _watches:
        _watches.pop().end()
