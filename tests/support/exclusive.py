"""Locks for fixed paths that a test cannot choose.

An `xdist_group` only orders the cases of one run. These locks also hold between runs, checkouts and users.
"""

from __future__ import annotations

import contextlib
import errno
import socket
import time
from collections.abc import Iterator

POLL_S = 0.1


@contextlib.contextmanager
def exclusive(name: str) -> Iterator[None]:
    """Wait until no other test process of this machine is in a scope with this name.

    The lock is an abstract socket, so it has no owner, and the kernel frees it when its process dies.
    """
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as lock:
        while not _takes(lock, name):
            time.sleep(POLL_S)
        yield


def _takes(lock: socket.socket, name: str) -> bool:
    try:
        lock.bind(f"\0rdzv-tests-{name}")
    except OSError as error:
        if error.errno != errno.EADDRINUSE:
            raise
        return False
    return True
