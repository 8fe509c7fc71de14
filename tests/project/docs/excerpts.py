"""Compare an excerpt of the documentation with what a program has printed."""

from __future__ import annotations

import re
from collections.abc import Sequence

# What differs from run to run. All other numbers must be the same.
VARYING = (
    (r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d(\.\d+Z)?", "TIME"),
    (r"(?:[\w.-]+|\[[0-9a-f:]+\]):\d{4,5}\b", "HOST:PORT"),
    (r"\b\d+\.\d+\.\d+\.\d+\b", "ADDRESS"),
    (r'(?<=")/(?:[^/"]+/)+', "DIRECTORY/"),
    (r"\b(pid |seed=|line |\.py:|^step |local rank )\d+", r"\1N"),
    (r"\d+( lines hidden| s more| s left| min left)", r"N\1"),
    (r"(no progress for|or collective for|others wait in \w+) \d+", r"\1 N"),
    (r"\d+( % of the time)", r"N\1"),
    (r"(written every|costs up to) \d+ (s|min)\b", r"\1 TIME"),
    (r"^step N(?=rdzv: )", ""),  # a thread has logged between the text of a print and its newline
)


def first_missing(excerpt: Sequence[str], console: Sequence[str]) -> str | None:
    """Return the first line of the excerpt that is not on the console after those before it. "..." is any text."""
    printed = map(_constant, console)
    for line in excerpt:
        pattern = re.compile(".*".join(map(re.escape, _constant(line).split("..."))))
        if not any(pattern.fullmatch(other) for other in printed):
            return line
    return None


def _constant(line: str) -> str:
    for pattern, name in VARYING:
        line = re.sub(pattern, name, line.rstrip())
    return line
