"""Locks on files, which end with their process. All calls block."""

from __future__ import annotations

import fcntl
import os


def lock(path: str, flags: int) -> int:
    """Open a private file and lock it, if its file system has locks. Return the descriptor. NFS needs a file that is
    open for writing. Raises BlockingIOError if another process has the lock, and OSError."""
    descriptor = os.open(path, flags | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(descriptor)
        raise
    except OSError:
        pass
    return descriptor


def is_locked(path: str) -> bool:
    """Return whether a process is known to hold the lock of this file."""
    try:
        with open(path, "rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False
