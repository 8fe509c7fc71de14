"""Move a zygote's memory into huge pages.

A fork copies an entry for each page, and an exit removes it. A restart has both for each worker and each loader
process. With pages of 2 MB they take a third of the time. A write in a worker still copies only 4 KB.
"""

from __future__ import annotations

import contextlib
import ctypes
import mmap
import os

HUGE = 2 << 20
MADV_COLLAPSE = 25  # Linux 6.1; older kernels refuse it
# The move copies pages that the zygote shares, and fills missing ones. So it must have this share of a range to itself.
OWN = 0.75
_SETTING = "/sys/kernel/mm/transparent_hugepage/enabled"
_ENTRY_BYTES = 8  # of a page in /proc/PID/pagemap
_EXCLUSIVE_BIT = 56  # of an entry: the page is in memory, and no other process maps it


def collapse() -> None:
    """Do it as far as the kernel can, unless the administrator has turned huge pages off."""
    libc = ctypes.CDLL(None)
    with contextlib.suppress(OSError), open(_SETTING) as setting, open("/proc/self/pagemap", "rb", 0) as pages:
        for address in _ranges() if "[never]" not in setting.read() else ():
            if _own_share(pages.fileno(), address) >= OWN:
                libc.madvise(ctypes.c_void_p(address), ctypes.c_size_t(HUGE), MADV_COLLAPSE)


def _ranges() -> list[int]:
    """Return the addresses at which a huge page fits into anonymous memory."""
    found: list[int] = []
    with open("/proc/self/maps", "rb") as maps:
        for span, access, _, _, inode, *_ in map(bytes.split, maps):
            start, end = (int(address, 16) for address in span.split(b"-"))
            if access + inode == b"rw-p0":
                found += range(start + -start % HUGE, end - HUGE + 1, HUGE)
    return found


def _own_share(pagemap: int, address: int) -> float:
    count = HUGE // mmap.PAGESIZE
    entries = memoryview(os.pread(pagemap, count * _ENTRY_BYTES, address // mmap.PAGESIZE * _ENTRY_BYTES)).cast("Q")
    return sum(entry >> _EXCLUSIVE_BIT & 1 for entry in entries) / count
