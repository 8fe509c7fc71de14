"""Notice a worker whose core the kernel writes. That can take minutes, and its peers wait for it meanwhile."""

from __future__ import annotations

import re
import signal

from rdzv.bare import proc_tree
from rendezvousd.common.text_files import read_kernel_file

_EXIT_CODE_FIELD = 49  # of /proc/PID/stat, counted from the state
_SIGNAL_BITS = 0x7F
_PRINTED = {
    "Segmentation fault": signal.SIGSEGV,
    "Aborted": signal.SIGABRT,
    "Bus error": signal.SIGBUS,
    "Illegal instruction": signal.SIGILL,
    "Floating": signal.SIGFPE,
}


def is_dumping(pid: int) -> bool:
    """This runs for each worker at each poll, so it parses no other field."""
    return "\nCoreDumping:\t1\n" in read_kernel_file(f"/proc/{pid}/status")


def fatal_signal(pid: int, output: str) -> int:
    """Return the signal of a process that dumps core; 0: unknown. On old kernels only its output shows it."""
    fields = proc_tree.stat(pid)
    if len(fields) > _EXIT_CODE_FIELD and (number := int(fields[_EXIT_CODE_FIELD]) & _SIGNAL_BITS):
        return number
    printed = re.findall(f"Fatal Python error: ({'|'.join(_PRINTED)})", output)
    return int(_PRINTED[printed[-1]]) if printed else 0
