"""A slot is a file in memory (memfd) that the launcher holds, so it outlives a worker and needs no /dev/shm.

Its label is erased before its body changes, and written after the body. So a copy that a kill interrupts has none.
"""

from __future__ import annotations

import mmap
import os
import threading
from collections.abc import Collection, Sequence

from rdzv.api.links.link import inherited
from rdzv.bare.wire import RESCUE_SLOTS
from rdzv.compat.swallowed import log_swallowed, suppress
from rdzv.rescue.storage.core import label
from rdzv.rescue.storage.core.entries import Entry, State, entries_of
from rdzv.rescue.storage.core.label import Label, Name
from rdzv.state.errors import Refused

# A background thread holds it while it reads a mapped slot. A read would allocate freed memory again, or get SIGBUS.
IN_USE = threading.Lock()
_FREED = b"rdzvfree"  # in the place of the label, if the kernel still reports the blocks of a freed slot


class Slot:
    """Shared memory for one shard. It does not own its descriptor."""

    def __init__(self, fd: int) -> None:
        self.fd = fd

    @property
    def allocated_bytes(self) -> int:
        return 0 if self._is_marked_free() else os.fstat(self.fd).st_blocks * 512

    def allocate(self, size: int) -> None:
        """Erase the label and take this much memory. A lack of it raises OSError here, and no SIGBUS later."""
        os.pwrite(self.fd, bytes(len(label.MAGIC)), 0)
        os.posix_fallocate(self.fd, 0, size)

    def grow(self, size: int) -> None:
        """Make room for a mapping of this size. It takes no memory, and keeps the shard. Raises OSError."""
        if self._is_marked_free():
            os.pwrite(self.fd, bytes(len(_FREED)), 0)
        if os.fstat(self.fd).st_size < size:
            os.ftruncate(self.fd, size)

    def allocate_range(self, offset: int, size: int) -> None:
        """Take the memory of a part, and keep its content. Raises OSError."""
        os.posix_fallocate(self.fd, offset, size)

    def label(self) -> Label | None:
        """Return what the slot has. None: nothing that this release can read."""
        with suppress(Refused):
            return label.decode(os.pread(self.fd, label.HEAD, 0))
        return None

    def erase(self) -> None:
        if os.fstat(self.fd).st_size and not self._is_marked_free():
            os.pwrite(self.fd, bytes(len(label.MAGIC)), 0)

    def free(self) -> None:
        """Give the memory back. The slot keeps its size, because it may be mapped."""
        self.erase()  # first, so that a reader stops
        with IN_USE:
            if size := os.fstat(self.fd).st_size:
                try:
                    with mmap.mmap(self.fd, 0) as mapped:
                        mapped.madvise(mmap.MADV_REMOVE)
                except OSError:  # gVisor lacks it
                    log_swallowed()
                    os.ftruncate(self.fd, 0)
                    os.ftruncate(self.fd, size)
                if os.fstat(self.fd).st_blocks:  # gVisor computes them from the size
                    os.pwrite(self.fd, _FREED, 0)

    def commit(self, it: Label) -> None:
        os.pwrite(self.fd, label.encode(it), 0)

    def _is_marked_free(self) -> bool:
        return os.pread(self.fd, len(_FREED), 0) == _FREED


class Memory:
    """Slots as a `Place`. A training is named by its stem."""

    def __init__(self, slots: Sequence[Slot]) -> None:
        self._slots = slots

    def entries(self, training: str, whole: Collection[Name] = ()) -> list[Entry]:
        return entries_of(shard for shard in map(Slot.label, self._slots) if shard and shard.training == training)

    def mark(self, training: str, names: Collection[Name], state: State) -> None:
        if state in (State.ASIDE, State.VOID):
            self.delete(training, names)

    def delete(self, training: str, names: Collection[Name]) -> None:
        for slot in self._slots:
            shard = slot.label()
            if shard is not None and shard.training == training and shard.name in names:
                slot.erase()


def chunk_buffer(size: int) -> memoryview:
    """Return a buffer that goes back to the system. malloc would keep one in the arena of each thread that had one."""
    return memoryview(mmap.mmap(-1, max(1, size), flags=mmap.MAP_PRIVATE))[:size]


def of_this_worker() -> list[Slot]:
    """Return the slots that this process has inherited. Empty: it has none, or has lost one."""
    found = [inherited(it) for it in os.environ.get(RESCUE_SLOTS, "").split(",")]
    fds = [fd for fd in found if fd is not None]
    for fd in fds:
        os.set_inheritable(fd, False)
    return list(map(Slot, fds)) if fds == found else []
