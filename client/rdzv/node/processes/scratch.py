"""A temporary directory of this process, for error files of workers without log files.

Its owner holds a lock on it while it is alive. Any process that gets the lock may remove the directory.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import stat
import tempfile

from rdzv.compat.swallowed import log_swallowed, suppress

PREFIX = "rdzvrun-"
MAKE_TRIES = 10  # a clean-up may remove an empty directory before it is locked


def location() -> str:
    """Return the directory for temporary files, without any disk access."""
    return tempfile.tempdir or next(filter(None, map(os.environ.get, ("TMPDIR", "TEMP", "TMP"))), "/tmp")


def prefix() -> str:
    """Return the prefix of this host's directories. Hosts may share a file system without shared locks."""
    return f"{PREFIX}{os.uname().nodename}-"


class Scratch:
    """The directory at `path`. All methods block."""

    def __init__(self, base: str | None = None) -> None:
        """Create and lock the directory. Raises OSError."""
        for _ in range(MAKE_TRIES):
            self.path = tempfile.mkdtemp(prefix=prefix(), dir=base)
            try:
                self._fd = _open(self.path)
            except FileNotFoundError:  # removed before it was opened
                log_swallowed()
                continue
            with suppress(OSError):  # a file system without locks: then no process removes it
                fcntl.flock(self._fd, fcntl.LOCK_EX)
            with suppress(OSError):  # removed before it was locked
                if os.path.samestat(os.fstat(self._fd), os.stat(self.path)):
                    return
            os.close(self._fd)
        raise OSError(f"cannot keep a directory in {os.path.dirname(self.path)}: another program removes it")

    def remove(self) -> None:
        """Remove the directory, as far as possible. Idempotent."""
        if self._fd >= 0:
            shutil.rmtree(self.path, ignore_errors=True)
            os.close(self._fd)
            self._fd = -1


def remove_stale(base: str | None = None) -> int:
    """Remove directories that killed launchers of this user left on this host. Return their number. Blocks."""
    removed = 0
    with suppress(OSError), os.scandir(base or tempfile.gettempdir()) as entries:
        for entry in entries:
            if entry.name.rpartition("-")[0] + "-" == prefix():  # the suffix of mkdtemp has no hyphen
                with suppress(OSError):
                    removed += _remove_if_stale(entry.path)
    return removed


def _remove_if_stale(path: str) -> bool:
    fd = _open(path)
    try:
        status = os.fstat(fd)
        if status.st_uid != os.geteuid() or stat.S_IMODE(status.st_mode) & 0o077:
            return False  # mkdtemp creates directories for one user only
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        shutil.rmtree(path, ignore_errors=True)
        return True
    finally:
        os.close(fd)


def _open(path: str) -> int:
    return os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
