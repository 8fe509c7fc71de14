"""The log of the daemon that this launcher has started."""

from __future__ import annotations

import os
from collections.abc import Callable

from rdzv.node.hosting.own_daemon import Warnings
from rdzv.node.output.log_files import absolute
from rdzv.node.output.log_writer import LogFile, LogWriter

NAME = "rendezvousd.log"


class DaemonLog:
    """Shows the daemon's warnings, and appends its whole log to a file in the log directory."""

    def __init__(self, log_dir: str | None, warn: Callable[[str], None]) -> None:
        self._log_dir = log_dir
        self._writer = LogWriter(lambda path, why: warn(f"no log of the daemon: {why}: {path}"))
        self._file: LogFile | None = None
        self._warnings = Warnings(warn)

    def open(self) -> None:
        """Create the file, without a wait for its disk."""
        if self._log_dir not in (None, os.devnull):
            self._file = LogFile(self._writer, absolute(os.path.join(self._log_dir, NAME)))
            self._file.write(b"")

    def put(self, line: str) -> None:
        """Add a line of the log."""
        if self._file is not None:
            self._file.write(f"{line}\n".encode("utf-8", "replace"))
        self._warnings.put(line)

    def close(self) -> None:
        self._writer.close()
