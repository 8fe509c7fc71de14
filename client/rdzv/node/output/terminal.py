"""Colours and width of the terminal. This module imports rich, so it is imported only for a terminal."""

from __future__ import annotations

import contextlib
import os

from rich.console import Console
from rich.text import Text

from rdzv.node.output.writer import same_file

COLUMNS = 80  # of a terminal that does not report its size


class Terminal:
    """Standard error as rich sees it. NO_COLOR, FORCE_COLOR, TERM and COLUMNS have their usual meaning."""

    def __init__(self) -> None:
        self._rich = Console(stderr=True)

    @property
    def width(self) -> int:
        """Return the number of columns now."""
        return self._rich.width

    @property
    def columns(self) -> int:
        """Return the number of columns that a line may use without wrapping. COLUMNS does not change it."""
        with contextlib.suppress(OSError):
            return (os.get_terminal_size(2).columns or COLUMNS) - 1  # some terminals wrap a line that is full
        return COLUMNS - 1

    @property
    def can_pin(self) -> bool:
        """Return whether a line can be rewritten in place now. Not in the background, where another program uses the
        terminal, and not if workers write to the same terminal directly."""
        if self._rich.is_dumb_terminal or (os.isatty(1) and not same_file(1, 2)):
            return False
        with contextlib.suppress(OSError):
            return os.tcgetpgrp(2) == os.getpgrp()
        return False

    def styled(self, text: str, style: str) -> str:
        return self._rendered(Text(text, style=style))

    def cut(self, prefix: str, text: str) -> str:
        """Return one line that fits the screen."""
        line = Text(prefix, style="dim").append(text, style="not dim")
        line.truncate(self.columns, overflow="ellipsis")
        return self._rendered(line)

    def _rendered(self, text: Text) -> str:
        with self._rich.capture() as capture:
            self._rich.print(text, soft_wrap=True, end="")
        return capture.get()
