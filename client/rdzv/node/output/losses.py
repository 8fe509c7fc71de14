"""Account for output of the workers that reaches no reader."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from rdzv.node import messages

OnLoss = Callable[[str], None]  # gets the reason, in any thread


class LossReporters(NamedTuple):
    """What the two destinations of one stream call when they lose some of its bytes."""

    console: OnLoss
    log: OnLoss


class Losses:
    """The lost output of one launcher, or of the command of `--hosts`."""

    def __init__(self, warn: Callable[[str], None]) -> None:
        """`warn` may be called in any thread."""
        self._warn = warn
        self._warned: set[str] = set()
        self.of_stdout = ""  # why no destination has all of it; empty: one has

    def watch(self, *, is_stdout: bool, is_shown: bool = True, is_logged: bool = False) -> LossReporters:
        """Return the reporters for one stream. `is_stdout`: it has a worker's stdout, perhaps with its stderr.

        Rule "No silent loss": Lines of stdout that have reached neither the console nor a log file turn a success into
        exit code 92. Other lost lines get a warning. A reader that has left has lost nothing.
        Why: Many scripts print their results, and a part of them looks like all of them.
        Checked in tests/node/unit/output/test_losses.py.
        """
        intact = {place for place, is_used in (("console", is_shown), ("log", is_logged)) if is_used}

        def lose(place: str, why: str) -> None:
            intact.discard(place)
            if is_stdout and not intact:
                self.of_stdout = self.of_stdout or why
            name = "stdout" if is_stdout else "stderr"
            if place == "console" and name not in self._warned:  # the log files have their own warning
                self._warned.add(name)
                self._warn(messages.lacks_output(why, name))

        return LossReporters(console=partial(lose, "console"), log=partial(lose, "log"))
