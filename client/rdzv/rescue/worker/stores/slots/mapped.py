"""Map slots into a worker, and allocate and pin them in pieces beside the training."""

from __future__ import annotations

import mmap
import threading
import time
from collections.abc import Sequence

import torch

from rdzv.compat.swallowed import log_swallowed, suppress
from rdzv.rescue.storage.places.slots import Slot
from rdzv.rescue.worker import launcher_link
from rdzv.rescue.worker.stores.gpu import allow_captures
from rdzv.state.accelerators import may_pin

PIECE_BYTES = 16 << 20  # a driver pins this much in 2 to 16 ms
SPARE_BYTES = 1 << 20  # behind the tensors, for the rest of most shards
BUSY_POLL_S = 0.005
REFUSED = "rdzv: the GPU's driver refuses to pin the memory for snapshots, so each copy is slower"
_POPULATE_WRITE = 23  # for madvise, since Linux 5.14

_refusal = threading.Event()  # of a pin in this process


class MappedSlot:
    """A slot in the address space of this process. Hold `lock` to allocate, pin or fill it."""

    def __init__(self, slot: Slot, size: int, gpu: int | None) -> None:
        """`gpu`: the device whose copies it gets. Raises OSError."""
        self.size = -(-(size + SPARE_BYTES) // mmap.PAGESIZE) * mmap.PAGESIZE
        slot.grow(self.size)
        self.bytes = mmap.mmap(slot.fd, self.size)
        self.bytes.madvise(mmap.MADV_DONTFORK)
        self.memory = torch.frombuffer(self.bytes, dtype=torch.uint8)
        self.lock = threading.Lock()
        self.pinned_bytes = 0
        self.pinning_s = 0.0
        self.fd = slot.fd
        self._slot = slot
        self._gpu = gpu
        self._allocated_bytes = 0
        self._is_given_up = False  # nothing more is done ahead

    @property
    def is_allocated(self) -> bool:
        return self._allocated_bytes == self.size

    @property
    def needs_work(self) -> bool:
        is_pinned = self._gpu is not None and may_pin() and not _refusal.is_set()
        is_ready = self.pinned_bytes == self.size if is_pinned else self.is_allocated
        return not (is_ready or self._is_given_up)

    def allocate_piece(self) -> None:
        """Raises OSError, so that no later write gets SIGBUS."""
        size = min(PIECE_BYTES, self.size - self._allocated_bytes)
        self._slot.allocate_range(self._allocated_bytes, size)
        with suppress(OSError):  # the copy then takes the page faults
            self.bytes.madvise(_POPULATE_WRITE, self._allocated_bytes, size)
        self._allocated_bytes += size

    def prepare_piece(self) -> float:
        """Allocate the next piece, or else pin one. Return the seconds for which the driver was busy."""
        try:
            if self.is_allocated:
                return self._pin_piece()
            self.allocate_piece()
        except (OSError, RuntimeError):  # the next copy reports a lack of memory, or a broken GPU
            log_swallowed()
            self._is_given_up = True
        return 0.0

    def close(self) -> None:
        with self.lock:
            self._is_given_up = True
        self.unpin()

    def unpin(self) -> None:
        """CUDA keeps an error in its thread, whose next kernel would raise it. So another thread unpins."""
        with self.lock, suppress(RuntimeError):  # Python starts no thread while it exits
            if self.pinned_bytes:
                thread = threading.Thread(target=self._unpin, name="rdzv-unpin", daemon=True)
                thread.start()
                thread.join()

    def _pin_piece(self) -> float:
        assert self._gpu is not None
        enter_gpu(self._gpu)
        size = min(PIECE_BYTES, self.size - self.pinned_bytes)
        began_at = time.monotonic()
        if int(torch.cuda.cudart().cudaHostRegister(self.memory.data_ptr() + self.pinned_bytes, size, 0)):
            _refusal.set()
            launcher_link.log.warning(REFUSED)  # on each worker, because only its host may refuse
            return 0.0
        took_s = time.monotonic() - began_at
        self.pinned_bytes += size
        self.pinning_s += took_s
        return took_s

    def _unpin(self) -> None:
        assert self._gpu is not None
        enter_gpu(self._gpu)
        for offset in range(0, self.pinned_bytes, PIECE_BYTES):
            torch.cuda.cudart().cudaHostUnregister(self.memory.data_ptr() + offset)
        self.pinned_bytes = 0
        self.pinning_s = 0.0


class MappedSlots:
    """The slots that a copier has mapped. Any thread may take them away."""

    def __init__(self, gpu: int | None) -> None:
        self.lock = threading.Lock()  # a copy holds it
        self.have_given_way = False  # a copy stops, and none begins, until the owner resets this
        self.by_fd: dict[int, MappedSlot] = {}
        self._gpu = gpu
        self._thread: threading.Thread | None = None

    def get(self, slot: Slot, size: int) -> MappedSlot:
        """Call this with `lock`. Raises OSError."""
        old = self.by_fd.get(slot.fd)
        if old is None or old.size < size:
            if old is not None:
                old.close()
            self.by_fd[slot.fd] = MappedSlot(slot, size, self._gpu)
        return self.by_fd[slot.fd]

    def prepare(self, slots: Sequence[Slot], size: int) -> None:
        """Begin to allocate these slots, and to pin all mapped ones. Their contents stay.

        Rule "Pin beside the steps": A thread pins the slots in small pieces, and copies are unpinned until then.
        Why: A driver pins for one process at a time, so a node's slots can take minutes.
        Checked in tests/rescue/unit/worker/stores/test_pinning.py.
        """
        with self.lock, suppress(OSError, RuntimeError):  # a copy allocates by itself
            if self.have_given_way:
                return
            for slot in slots:
                self.get(slot, size)
            if self._unready() and (self._thread is None or not self._thread.is_alive()):
                # No daemon thread, because an interpreter that exits during a call of torch aborts.
                thread = threading.Thread(target=self._prepare_all, name="rdzv-pin", daemon=False)
                thread.start()
                self._thread = thread

    def wait(self) -> None:
        """Return when the work of `prepare` is done."""
        if self._thread is not None:
            self._thread.join()

    def release(self, slots: Sequence[Slot]) -> None:
        """Give the memory of these slots back to the node."""
        with self.lock:
            for slot in slots:
                if (mapped := self.by_fd.pop(slot.fd, None)) is not None:
                    mapped.close()
                slot.free()

    def unmap(self) -> None:
        with self.lock:
            while self.by_fd:
                _, mapped = self.by_fd.popitem()
                mapped.close()

    def give_way(self, slots: Sequence[Slot]) -> None:
        self.have_given_way = True
        self.release(slots)

    def _unready(self) -> list[MappedSlot]:
        return [mapped for mapped in list(self.by_fd.values()) if mapped.needs_work]

    def _prepare_all(self) -> None:
        """Each pin gets a rest of its own length, because it stalls the other calls of the driver.

        After a refused pin all slots are unpinned, because the script's loaders need pinned memory too.
        """
        while (unready := self._unready()) and not self.have_given_way and threading.main_thread().is_alive():
            idle = [mapped for mapped in unready if not mapped.lock.locked()]
            rest_s = BUSY_POLL_S
            if idle:
                mapped = min(idle, key=lambda mapped: mapped.is_allocated)
                with mapped.lock:
                    rest_s = mapped.prepare_piece() if mapped.needs_work else 0.0
            for mapped in list(self.by_fd.values()) if _refusal.is_set() else ():
                mapped.unpin()
            time.sleep(rest_s)


def enter_gpu(index: int) -> None:
    torch.cuda.set_device(index)  # of this thread
    allow_captures()
