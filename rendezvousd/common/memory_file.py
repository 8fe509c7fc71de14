"""Files in memory. A Python that was built for an old C library, as conda's is, has no os.memfd_create."""

from __future__ import annotations

import ctypes
import os

_MFD_CLOEXEC = 1


def memory_file(name: str) -> int:
    """Return the descriptor of a new file without a path. Raises OSError."""
    fd: int = ctypes.CDLL(None, use_errno=True).memfd_create(name.encode(), _MFD_CLOEXEC)
    if fd < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return fd
