"""The workers' log files, in the layout of torchrun.

    <log dir>/<run id>_xxxxxxxx/attempt_<n>/<local rank>/stdout.log, stderr.log, error.json
                                attempt_<n>/filtered_stdout.log, filtered_stderr.log

The attempt counts the rounds of the job from 0. All nodes have the same number, and each round has its own. torchrun's
restart count does not change when a node was lost, so torchrun then deletes the files of the round before.
"""

from __future__ import annotations

import base64
import os
from collections.abc import Callable, Mapping

from rdzv.compat.swallowed import suppress
from rdzv.net.run_blocking import run_blocking
from rdzv.node.cli.command import working_directory
from rdzv.node.output.log_writer import PENDING_MAX, LogFile, LogWriter

OUT, ERR = 1, 2  # torchrun's numbers of the streams; 3 is both
NAMES = {OUT: "stdout", ERR: "stderr"}
CREATE_S = 5.0  # how long a round waits for its folders to exist
READ_S = 5.0  # to read the error files of a round


def streams_of(text: str, slots: int) -> tuple[int, ...]:
    """Return OUT | ERR for each local rank. `text` is one number for all ranks, or LOCAL_RANK:STREAMS,..."""
    if ":" not in text:
        return (int(text),) * slots
    pairs = (part.split(":") for part in text.split(","))
    by_rank = {int(local_rank): int(streams) for local_rank, streams in pairs}
    return tuple(by_rank.get(local_rank, 0) for local_rank in range(slots))


class LogDir:
    """The log files of one launcher. No call fails because of their disk, and each wait for it has a limit."""

    def __init__(self, log_dir: str | None, run_id: str, warn: Callable[[str], None]) -> None:
        """`warn` may be called in any thread."""
        self._log_dir = log_dir
        self._run_id = run_id
        self._warn = warn
        self._writer = LogWriter(lambda path, why: warn(f"cannot write {path}: {why}; the workers train on"))
        self._private = ""  # the first folder of `path` that is ours
        self._error_files: dict[str, str] = {}  # where each one belongs, by the path that its worker has
        self.path = ""  # of this run, after the first `attempt`

    def attempt(self, number: int | str, temporary: str) -> str:
        """Return the directory of one round. Without --log-dir, it is below the directory `temporary`."""
        if not self.path:
            # torchrun's prefix, by which users find the directory
            base = absolute(self._log_dir or os.path.join(temporary, _unique("torchelastic")))
            # A run id may have any characters, and may be too long for a file name.
            self.path = os.path.join(base, _unique(self._run_id.replace(os.sep, "_")[:60]))
            self._private = self.path if self._log_dir else base
        return os.path.join(self.path, f"attempt_{number}")

    def create(self, path: str) -> LogFile:
        """Return a file to append to, which the caller closes. A path that ends with a slash creates a folder."""
        file = LogFile(self._writer, absolute(path), self._private)
        file.write(b"")
        return file

    async def check(self) -> bool:
        """Wait up to CREATE_S for all that `create` was called for. Return whether the directory has worked since the
        last call."""
        return await run_blocking(lambda: self._writer.check(CREATE_S), within_s=None)

    def expect_error_files(self, places: Mapping[str, str]) -> None:
        """Note where the error files of a round belong. Its workers write them to the paths that are the keys."""
        self._error_files = dict(places)

    async def collect_error_files(self) -> None:
        """Copy the error files that workers have written to their places."""
        if self._error_files:
            with suppress(TimeoutError):
                await run_blocking(self._copy_error_files, within_s=READ_S)

    def _copy_error_files(self) -> None:
        for source, place in list(self._error_files.items()):
            if os.path.isfile(source):
                with suppress(OSError), open(source, "rb") as file:
                    LogFile(self._writer, absolute(place), self._private, replaces=True).close(file.read(PENDING_MAX))
                self._error_files.pop(source, None)

    async def close(self) -> None:
        """Write the rest, and print how many lines the files lack."""
        await run_blocking(self._writer.close, within_s=None)
        if dropped := self._writer.dropped:
            self._warn(f"{dropped} {'line was' if dropped == 1 else 'lines were'} dropped from the log files")


def absolute(path: str) -> str:
    """Return an absolute path with its last slash. Unlike os.path.abspath, this works in a removed directory."""
    return os.path.normpath(os.path.join(working_directory(), path)) + (os.sep if path.endswith(os.sep) else "")


def _unique(prefix: str) -> str:
    """Return a name like that of tempfile.mkdtemp, without disk access."""
    return f"{prefix}_{base64.b32encode(os.urandom(5)).decode().lower()}"
