"""Let gloo's threads finish their last collective before Python exits.

A collective returns before its thread has released the tensors, for which the thread needs the GIL. Python ends a
thread that asks for the GIL after its exit has begun, and inside torch that aborts the process. So on a busy host, a
script that ends soon after a collective may fail with SIGABRT. `destroy_process_group()` prevents this only if nothing
else holds the group. A DDP wrapper does, and so do the default arguments of torch.distributed.nn.functional.
"""

from __future__ import annotations

# The script may replace these functions in their modules.
from os import O_RDONLY, close, listdir, read
from os import open as open_descriptor
from time import monotonic, sleep

# torch has named these threads since 2.11. They sleep between two collectives, and in one that hangs.
NAME = "pt_gloo_runloop"
LIMIT_S = 3.0
_BUSY = (b"R", b"D")
_PAUSE_S = 0.001
_IDLE_LOOKS = 2  # a thread that waits for the GIL sleeps too, until a pause gives it the GIL
_STAT_BYTES = 64  # the id, the name and the state


def wait_until_idle() -> None:
    """Wait until all threads of gloo sleep, for at most LIMIT_S. Call this after the other exit functions."""
    try:
        tasks = listdir("/proc/self/task")
    except OSError:
        return
    threads = [task for task in tasks if _state(task)]
    deadline = monotonic() + LIMIT_S
    idle_looks = 0
    while threads and monotonic() < deadline:
        is_busy = any(_state(thread) in _BUSY for thread in threads)
        idle_looks = 0 if is_busy else idle_looks + 1
        if idle_looks == _IDLE_LOOKS:
            return
        sleep(_PAUSE_S)


def _state(task: str) -> bytes:
    """Return the kernel's letter for the state of this thread. Empty: it is not a thread of gloo, or has ended."""
    try:
        descriptor = open_descriptor(f"/proc/self/task/{task}/stat", O_RDONLY)
        try:
            stat = read(descriptor, _STAT_BYTES)
        finally:
            close(descriptor)
    except OSError:
        return b""
    return stat.partition(f"({NAME}) ".encode())[2][:1]
