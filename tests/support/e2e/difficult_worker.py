"""A worker with difficult children: in its process group, in their own session, orphaned and ignoring SIGTERM, stopped,
and one that starts a successor before it ends. `difficult_worker.py [deaf] [stopped]`.

Each process that stays sets its name for the kernel when it is ready.
"""

import os
import signal
import sys
import time
from collections.abc import Callable

# This process and the children below.
PROCESSES = 6
STAYING = 5
NAME = "stays"
SUCCESSION_S = 300.0  # the timeout of a test; after a killed test run, nobody would find this process by its pid


def child(prepare: Callable[[], object]) -> None:
    if os.fork() == 0:
        prepare()
        sleep()


def stays() -> None:
    with open("/proc/self/comm", "w") as name:
        name.write(NAME)


def sleep() -> None:
    stays()
    while True:
        time.sleep(60)


def deaf() -> None:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)


def orphan() -> None:
    os.setsid()
    deaf()
    if os.fork():
        os._exit(0)


def stopped() -> None:
    deaf()
    stays()
    os.kill(os.getpid(), signal.SIGSTOP)


def succeeded() -> None:
    """Replace itself by a child again and again, in its own session."""
    os.setsid()
    deaf()
    ends_at = time.monotonic() + SUCCESSION_S
    while time.monotonic() < ends_at:
        time.sleep(0.02)
        if os.fork():
            os._exit(0)
    os._exit(0)


def main() -> None:
    if "deaf" in sys.argv:
        deaf()
    for prepare in (lambda: None, os.setsid, orphan, stopped, succeeded):
        child(prepare)
    if "stopped" in sys.argv:
        stopped()
    sleep()


if __name__ == "__main__":
    main()
