"""Pass on the output of processes that outlive the launcher."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from rdzv import bare
from rdzv.compat.swallowed import suppress


def pass_on(fd: int, console: int | None, log_path: str) -> None:
    """Start a process that copies a stream until its end, and close `fd`. `console`: the descriptor to write to; None:
    the stream is not shown. `log_path`: a file to append to, or empty."""
    argv = [sys.executable, "-I", "-S", str(Path(bare.__file__).with_name("copier.py")), log_path]
    null = os.open(os.devnull, os.O_WRONLY)
    places = (fd, null if console is None else console, null)
    actions = [(os.POSIX_SPAWN_DUP2, source, place) for place, source in enumerate(places)]
    with suppress(OSError):  # the writers then get a broken pipe
        os.posix_spawn(argv[0], argv, os.environ, file_actions=actions)
    os.close(null)
    os.close(fd)
