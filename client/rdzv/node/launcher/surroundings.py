"""Open afresh what a launcher and its zygote have held since their start."""

from __future__ import annotations

import os
from functools import partial

from rdzv.compat.swallowed import suppress
from rdzv.net.run_blocking import run_blocking
from rdzv.node.cli.command import working_directory
from rdzv.node.processes.supervisor import Supervisor

LOOK_S = 2.0  # the file system may hang


class Surroundings:
    def __init__(self) -> None:
        self._directory = working_directory()

    async def reopen(self, supervisor: Supervisor, *, cannot_start: bool) -> None:
        """Enter the working directory again if it was removed or remounted, and start a new zygote then.

        `cannot_start`: the workers fail at their start, so do both in any case.
        """
        with suppress(OSError, TimeoutError):
            if await run_blocking(partial(self._enter_again, is_forced=cannot_start), within_s=LOOK_S):
                supervisor.reopen(self._directory)

    def _enter_again(self, *, is_forced: bool) -> bool:
        """Return whether the directory was entered again. Raises OSError."""
        with suppress(OSError):
            # A job stays in a renamed directory, as under torchrun. The old path may now hold another experiment.
            if not is_forced and os.path.samefile(os.getcwd(), "."):
                return False
        os.chdir(self._directory)
        return True
