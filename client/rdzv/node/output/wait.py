"""Why a node waits, for the console. Pure."""

from __future__ import annotations

import math
import re
from dataclasses import dataclass

from rdzv.node.agent.orders import LogLine

QUIET_S = 1.0  # a shorter wait is not shown
CLOCK_S = 1.0  # between two updates of the line that a terminal has instead

_SECONDS = re.compile(r"\d+(?:\.\d+)? (?:s|min|h)\b")
_LEFT = re.compile(r"(?<=\bin )\d+(?= s\b)|(?<![\d.])\d+(?= s (?:left|more)\b)")


@dataclass(slots=True)
class Wait:
    """One wait. Its reason may change. All instants are from one monotonic clock."""

    line: LogLine
    read_at: float  # when the countdown in the text was right
    since: float  # when this reason began
    pin_at: float  # when the status line of a terminal is due. Nothing is printed before that either
    print_at: float  # a wait that ends before this leaves no line
    printed: str = ""  # the reason that was printed last

    @classmethod
    def begin(cls, line: LogLine, now: float, printed: str = "") -> Wait:
        print_at = now + line.after_s
        return cls(line, read_at=now, since=now, pin_at=now + QUIET_S, print_at=print_at, printed=printed)

    @property
    def text(self) -> str:
        return self.line.text

    @property
    def reason(self) -> str:
        return self.line.key or substance(self.text)

    @property
    def due_at(self) -> float:
        """Return when the reason must be printed. It is infinite once that has been done."""
        return math.inf if self.reason == self.printed else self.print_at

    def change(self, line: LogLine, now: float) -> None:
        """Replace the line. Consecutive reasons with the same `after_s` share that time."""
        before = self.reason
        if line.after_s != self.line.after_s:
            self.print_at = now + line.after_s
        self.line = line
        self.read_at = now
        if self.reason != before:
            self.since = now

    def clocked(self, now: float) -> str:
        """Return the first line of the text with its countdown as it is now. Without a countdown, the line has the time
        that has passed."""
        first, passed = self.text.partition("\n")[0], now - self.read_at
        line, countdowns = _LEFT.subn(lambda left: f"{max(0.0, int(left[0]) - passed):.0f}", first)
        return line if countdowns else f"{line}, {now - self.since:.0f} s so far"


def substance(text: str) -> str:
    """Return the text without its countdown."""
    return _SECONDS.sub("", text)
