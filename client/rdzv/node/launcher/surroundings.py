"""Open afresh what a launcher and its zygote have held since their start."""

from __future__ import annotations

import contextlib
import os

from rdzv.net.run_blocking import run_blocking
from rdzv.node.cli.command import working_directory
from rdzv.node.processes.supervisor import Supervisor

LOOK_S = 2.0  # the file system may hang


class Surroundings:
    def __init__(self) -> None:
        self._directory = working_directory()

    async def reopen(self, supervisor: Supervisor, *, with_zygote: bool) -> None:
        """Enter the working directory again if it was remounted. Start a new zygote then, or if that is wanted."""
        with contextlib.suppress(OSError, TimeoutError):
            has_moved = await run_blocking(self._enter_again, within_s=LOOK_S)
            if has_moved or with_zygote:
                supervisor.reopen(self._directory)

    def _enter_again(self) -> bool:
        """Return whether the process was in another directory than its path names now. Raises OSError."""
        with contextlib.suppress(OSError):
            if os.path.samefile(self._directory, ".") and os.getcwd() == self._directory:
                return False
        os.chdir(self._directory)
        return True
