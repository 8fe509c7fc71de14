"""The log of the daemon that this launcher has started."""

from __future__ import annotations

import os
from collections.abc import Callable

from rdzv.node.hosting.own_daemon import Warnings
from rdzv.node.output.log_files import append_to
from rdzv.node.output.writer import Writer

NAME = "rendezvousd.log"


class DaemonLog:
    """Shows the daemon's warnings, and appends its whole log to a file in the log directory."""

    def __init__(self, log_dir: str | None, warn: Callable[[str], None]) -> None:
        self._log_dir = log_dir
        self._warn = warn
        self._writer: Writer | None = None
        self._warnings = Warnings(warn)

    def open(self) -> None:
        """Create the file. Blocks."""
        if self._log_dir in (None, os.devnull):
            return
        try:
            os.makedirs(self._log_dir, exist_ok=True)
            self._writer = Writer(append_to(os.path.join(self._log_dir, NAME)), NAME)
        except OSError as error:
            self._warn(f"no log of the daemon: {error.strerror}: {error.filename}")

    def put(self, line: str) -> None:
        """Add a line of the log."""
        if self._writer is not None:
            self._writer.put(f"{line}\n".encode("utf-8", "replace"))
        self._warnings.put(line)

    def close(self) -> None:
        if self._writer is not None:
            self._writer.close()
