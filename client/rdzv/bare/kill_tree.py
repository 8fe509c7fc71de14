"""Kill everything below a process, from within that process."""

from __future__ import annotations

import os
import signal
import time

from . import proc_tree

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from collections.abc import Callable

# How long to kill. Only processes in uninterruptible sleep survive this, and they cannot be killed.
SWEEP_S = 5.0
# Part of that time for a child that cleans up itself, because it may be stuck.
SPARE_S = 0.5
# Pause between two rounds of killing. It is short enough to stop a process that keeps replacing itself.
TICK_S = 0.01


def send(how: Callable[[int, int], None], target: int, number: int) -> bool:
    """Send a signal with os.kill or os.killpg. Return whether a process received it."""
    try:
        how(target, number)
    except (ProcessLookupError, PermissionError):
        return False
    return True


def dead_child() -> os.waitid_result | None:
    """Return a child that has ended, without reaping it; None: there is none."""
    try:
        return os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOWAIT | os.WNOHANG)
    except ChildProcessError:
        return None


def clear(last: int = 0) -> int | None:
    """Kill everything below this process until nothing is left, for up to SWEEP_S. `last` is a child that cleans up
    below itself. It is killed when it is the only one left, or after SPARE_S. Return its wait status; None: it was not
    reaped here.

    Only children are searched, not all descendants. Descendants become children when their parents die, and one search
    is fast enough to find a process that keeps replacing itself.
    """
    status = None
    began = time.monotonic()
    while (now := time.monotonic()) < began + SWEEP_S:
        while (dead := dead_child()) is not None:
            _, how = os.waitpid(dead.si_pid, 0)
            if dead.si_pid == last:
                status = how
        below = proc_tree.children(os.getpid())
        if last and status is None and not proc_tree.is_visible():
            below = [last]
        if last in below:
            below += proc_tree.children(last)
        if not below and dead_child() is None:
            break
        # Dead processes that wait for `last` to reap them do not count.
        others = [pid for pid in below if pid != last and not proc_tree.is_dead(pid)]
        for pid in others if others and now < began + SPARE_S else below:
            send(os.kill, pid, signal.SIGKILL)
        time.sleep(TICK_S)
    return status
