"""Let gloo's threads finish their last collective before Python exits.

A collective returns before its thread has released the tensors, for which the thread needs the GIL. Python ends a
thread that asks for the GIL after its exit has begun, and inside of torch that aborts the process. So on a busy host, a
script that ends soon after a collective may fail with SIGABRT. `destroy_process_group()` prevents this only if nothing
else holds the group, such as a DDP wrapper.
"""

from __future__ import annotations

import os
from time import sleep

# torch names them since 2.11. Such a thread sleeps between two collectives, and in one that hangs.
NAME = "pt_gloo_runloop"
_BUSY = (b"R", b"D")
_PAUSE_S = 0.001
_LOOKS_MAX = 3000
_IDLE_LOOKS = 2  # a thread that waits for the GIL sleeps too, until a pause gives it the GIL


def wait_until_idle() -> None:
    """Wait until all threads of gloo sleep, for a few seconds at most. Call this after the other exit functions."""
    try:
        tasks = os.listdir("/proc/self/task")
    except OSError:
        return
    threads = [task for task in tasks if _state(task)]
    if not threads:
        return
    idle_looks = 0
    for _ in range(_LOOKS_MAX):
        is_busy = any(_state(thread) in _BUSY for thread in threads)
        idle_looks = 0 if is_busy else idle_looks + 1
        if idle_looks == _IDLE_LOOKS:
            return
        sleep(_PAUSE_S)


def _state(task: str) -> bytes:
    """Return the kernel's letter for the state of this thread. Empty: it is not a thread of gloo, or has ended."""
    try:
        with open(f"/proc/self/task/{task}/stat", "rb") as file:
            stat = file.read()
    except OSError:
        return b""
    return stat.partition(f"({NAME}) ".encode())[2][:1]
