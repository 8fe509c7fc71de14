"""The workers' log files, in the layout of torchrun.

    <log dir>/<run id>_xxxxxxxx/attempt_<n>/<local rank>/stdout.log, stderr.log, error.json
                                attempt_<n>/filtered_stdout.log, filtered_stderr.log

The attempt counts the rounds of the job from 0. All nodes have the same number, and each round has its own. torchrun's
restart count does not change when a node was lost, so torchrun then deletes the files of the round before.
"""

from __future__ import annotations

import os
import tempfile

OUT, ERR = 1, 2  # torchrun's numbers of the streams; 3 is both
NAMES = {OUT: "stdout", ERR: "stderr"}


def streams_of(text: str, slots: int) -> tuple[int, ...]:
    """Return OUT | ERR for each local rank. `text` is one number for all ranks, or LOCAL_RANK:STREAMS,..."""
    if ":" not in text:
        return (int(text),) * slots
    pairs = (part.split(":") for part in text.split(","))
    by_rank = {int(local_rank): int(streams) for local_rank, streams in pairs}
    return tuple(by_rank.get(local_rank, 0) for local_rank in range(slots))


class LogDir:
    """The log directory of one launcher. Directories are created when they are needed."""

    def __init__(self, log_dir: str | None, run_id: str) -> None:
        self._log_dir = log_dir
        self._run_id = run_id
        self.path = ""  # of this run, once it exists

    def attempt(self, number: int | str) -> str:
        """Create and return the directory of one round. Blocks. Raises OSError."""
        if not self.path:
            self.path = self._make()
        directory = os.path.join(self.path, f"attempt_{number}")
        os.makedirs(directory, exist_ok=True)
        return directory

    def worker(self, number: int | str, local_rank: int) -> str:
        """Create and return the directory of one worker of one round. Blocks. Raises OSError."""
        directory = os.path.join(self.attempt(number), str(local_rank))
        os.makedirs(directory, exist_ok=True)
        return directory

    def _make(self) -> str:
        if self._log_dir is None:
            try:
                base = tempfile.mkdtemp(prefix="torchelastic_")  # torchrun's prefix, by which users find the directory
            except FileNotFoundError as none:
                raise OSError(none.errno, f"{none.strerror}; use --log-dir for the log files") from none
        else:
            base = os.path.abspath(self._log_dir)
            os.makedirs(base, exist_ok=True)
        # A run id may have any characters, and may be too long for a file name.
        return tempfile.mkdtemp(prefix=f"{self._run_id.replace(os.sep, '_')[:60]}_", dir=base)


class Log:
    """A worker's log file, opened where blocking is allowed. Descriptors that are not taken are closed with this
    object."""

    def __init__(self, path: str, *, read: bool) -> None:
        """`read`: also open the file for reading. Blocks. Raises OSError."""
        self.path = path
        self._write = open(path, "ab", buffering=0)  # noqa: SIM115
        self._read = open(path, "rb", buffering=0) if read else None  # noqa: SIM115

    def take(self) -> tuple[int, int]:
        """Return a descriptor to read, or -1, and one to append. The caller closes both. Raises OSError."""
        with self._write:
            theirs = os.dup(self._write.fileno())
        if self._read is None:
            return -1, theirs
        with self._read:
            return os.dup(self._read.fileno()), theirs


def append_to(path: str) -> int:
    """Return a descriptor that appends to this file. Raises OSError."""
    return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o666)


def last_bytes(path: str, size: int) -> bytes:
    """Return the end of a file, or nothing if it cannot be read. Blocks."""
    try:
        with open(path, "rb") as file:
            file.seek(max(0, os.fstat(file.fileno()).st_size - size))
            return file.read(size)
    except OSError:
        return b""
