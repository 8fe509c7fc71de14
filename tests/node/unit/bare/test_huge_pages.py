"""Huge pages do not make a zygote copy memory that it shares."""

import subprocess
import sys

PROGRAM = """
import ctypes, mmap, os
from rdzv.bare.warm import huge_pages

memory = mmap.mmap(-1, 2 * huge_pages.HUGE, flags=mmap.MAP_PRIVATE)
memory.madvise(mmap.MADV_NOHUGEPAGE)
start = ctypes.addressof(ctypes.c_char.from_buffer(memory))
address, pagemap = start + -start % huge_pages.HUGE, os.open("/proc/self/pagemap", os.O_RDONLY)
assert address in huge_pages._ranges()
print(huge_pages._own_share(pagemap, address))
ctypes.memset(address, 1, huge_pages.HUGE)
print(huge_pages._own_share(pagemap, address))
reader, writer = os.pipe()
if os.fork() == 0:
    os.close(writer)
    os.read(reader, 1)
    os._exit(0)
ctypes.memset(address, 2, huge_pages.HUGE // 4)
print(huge_pages._own_share(pagemap, address))
"""


def test_only_pages_that_no_other_process_maps_count():
    printed = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=True).stdout
    assert printed.split() == ["0.0", "1.0", "0.25"]
