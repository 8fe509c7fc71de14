"""Start the scribe (rdzv.bare.scribe), and send it requests."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from rdzv import bare
from rdzv.bare.signal_state import IGNORED
from rdzv.compat.swallowed import suppress

# Of the scribes that run. The launcher must not take them for orphans of a worker, which it kills.
SCRIBE_PIDS: set[int] = set()


class ScribeReply(NamedTuple):
    written: int  # bytes
    error: str  # empty: none


class ScribeProcess:
    """A scribe that starts with its first request. All calls but `kill` block, and belong to one thread."""

    def __init__(self) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        self._is_killed = False

    def write(self, request: Mapping[str, object], data: bytes) -> ScribeReply:
        """Return the reply to a request. If the scribe has died, a new one gets the request."""
        message = json.dumps({**request, "size": len(data)}).encode() + b"\n" + data
        for _ in range(2):
            if self._is_killed:
                break
            try:
                process = self._process or self._start()
            except OSError as error:
                return ScribeReply(0, f"cannot start the process that writes them: {error.strerror}")
            assert process.stdin is not None
            assert process.stdout is not None
            with suppress(OSError, ValueError):
                process.stdin.write(message)
                process.stdin.flush()
                return ScribeReply(**json.loads(process.stdout.readline()))
            self.close()
        return ScribeReply(0, "the process that writes them has died")

    def close(self) -> None:
        """Return when the scribe has closed its files and has ended."""
        if (process := self._process) is not None:
            with suppress(BrokenPipeError):
                process.communicate()
            SCRIBE_PIDS.discard(process.pid)
            self._process = None

    def kill(self) -> None:
        """End the scribe as soon as its file system allows it, and start no other."""
        self._is_killed = True
        if (process := self._process) is not None:
            process.kill()

    def _start(self) -> subprocess.Popen[bytes]:
        # The scribe inherits this thread's mask. It must outlast a signal to all processes of the node.
        signal.pthread_sigmask(signal.SIG_BLOCK, IGNORED)
        self._process = subprocess.Popen(
            [sys.executable, "-S", "-s", Path(bare.__file__).with_name("scribe.py")],
            env={name: value for name, value in os.environ.items() if name != "PYTHONPATH"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,  # a scribe that hangs would keep the launcher's own open
            start_new_session=True,
        )
        SCRIBE_PIDS.add(self._process.pid)
        return self._process
