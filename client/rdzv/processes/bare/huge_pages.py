"""Move a zygote's memory into huge pages.

A fork copies an entry for each page, and an exit removes it. A restart has both for each worker and each loader
process. With pages of 2 MB they take a third of the time. A write in a worker still copies only 4 KB.
"""

from __future__ import annotations

import contextlib
import ctypes
import mmap

HUGE = 2 << 20
MADV_COLLAPSE = 25  # Linux 6.1; older kernels refuse it
USED = 0.75  # a range with a smaller share of pages in memory stays as it is
_SETTING = "/sys/kernel/mm/transparent_hugepage/enabled"


def collapse() -> None:
    """Do it as far as the kernel can, unless the administrator has turned huge pages off."""
    libc, present = ctypes.CDLL(None), ctypes.create_string_buffer(HUGE // mmap.PAGESIZE)
    with contextlib.suppress(OSError), open(_SETTING) as setting, open("/proc/self/maps", "rb") as maps:
        for line in maps.readlines() if "[never]" not in setting.read() else ():
            span, access, _, _, inode, *_ = line.split()
            start, end = (int(address, 16) for address in span.split(b"-"))
            for address in range(start + -start % HUGE, end - HUGE + 1, HUGE) if access + inode == b"rw-p0" else ():
                place = ctypes.c_void_p(address), ctypes.c_size_t(HUGE)
                if libc.mincore(*place, present) == 0 and present.raw.count(1) >= USED * len(present):
                    libc.madvise(*place, MADV_COLLAPSE)
