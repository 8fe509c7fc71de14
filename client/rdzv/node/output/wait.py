"""Why a node waits, for the console. Pure."""

from __future__ import annotations

import re
from dataclasses import dataclass

QUIET_S = 1.0  # a shorter wait is not shown
AGAIN_S = 30.0  # repeat an unchanged reason after this time
CLOCK_S = 1.0  # between two updates of the line that a terminal has instead

_SECONDS = re.compile(r"\d+(?:\.\d+)? s\b")
_LEFT = re.compile(r"(?<=\bin )\d+(?= s\b)|(?<![\d.])\d+(?= s (?:left|more)\b)")


@dataclass(slots=True)
class Wait:
    """One wait. Its reason may change. All instants are from one monotonic clock."""

    text: str
    read_at: float  # when the countdown in `text` was right
    since: float  # when this reason began
    show_at: float
    printed: str = ""  # the reason that was printed last, without its countdown

    @classmethod
    def begin(cls, text: str, now: float) -> Wait:
        return cls(text, read_at=now, since=now, show_at=now + QUIET_S)

    @property
    def reason(self) -> str:
        return substance(self.text)

    def change(self, text: str, now: float) -> None:
        """Replace the text. If the reason has changed after it was printed, it is due at once."""
        before, self.text, self.read_at = self.reason, text, now
        if self.reason != before:
            self.since = now
        if self.printed and self.reason != self.printed:
            self.show_at = now

    def clocked(self, now: float) -> str:
        """Return the first line of the text with its countdown as it is now. Without a countdown, the line has the time
        that has passed."""
        first, passed = self.text.partition("\n")[0], now - self.read_at
        line, countdowns = _LEFT.subn(lambda left: f"{max(0.0, int(left[0]) - passed):.0f}", first)
        return line if countdowns else f"{line}, {now - self.since:.0f} s so far"


def substance(text: str) -> str:
    """Return the text without its countdown."""
    return _SECONDS.sub("", text)
