"""Readers for the values of options, variables and keys, shared by the daemon and the launchers.

A row of an option table names its reader. A reader takes the user's text and returns the value, or raises ValueError
with what it expects. The caller adds where the text was given.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TypeVar

Choice = TypeVar("Choice", bound=str)

COUNT_MAX = 2**31 - 1  # sent as 32 bits
SECONDS_MAX = (2**32 - 1) // 1000  # sent as 32 bits of milliseconds
DIVIDEND_MAX = 1 << 24  # of a number that the size of a round must divide. The core lists its divisors
HEARTBEAT_MIN_S = 0.05  # more frequent reports are a load, and the pauses of a busy interpreter look like lost ones
LEASE_INTERVALS_MIN = 2  # heartbeats; with fewer, one late message makes a node lost
_UNITS_S = {"ms": 0.001, "s": 1, "min": 60, "m": 60, "h": 3600, "d": 86400}
_WORDS = {**dict.fromkeys(("true", "t", "yes", "y"), True), **dict.fromkeys(("false", "f", "no", "n"), False)}


def is_whole(text: str) -> bool:
    # int() alone also accepts "1_000", "+1" and digits of other scripts. The length keeps the text below Python's own
    # limit for digits.
    return text.isascii() and text.isdigit() and len(text) <= 12


def whole(low: int, high: int = COUNT_MAX) -> Callable[[str], int]:
    def read(text: str) -> int:
        number = int(text) if is_whole(text.strip()) else -1
        if not low <= number <= high:
            bounds = f"of at least {low}" if number < high == COUNT_MAX else f"from {low} to {high}"
            raise ValueError(f"expected a whole number {bounds}")
        return number

    return read


def seconds(low: float = 0.0) -> Callable[[str], float]:
    def read(text: str) -> float:
        if not low <= (value := number(text)) <= SECONDS_MAX:
            raise ValueError(f"expected seconds from {low:g} to {SECONDS_MAX}")
        return value

    return read


def parse_duration(text: str) -> float:
    """Return the seconds of "90", "90s", "10min" or "2h". Raises ValueError."""
    digits = text.rstrip("abcdefghijklmnopqrstuvwxyz ")
    unit = text[len(digits) :].strip() or "s"
    if unit not in _UNITS_S:
        raise ValueError(f"'{text}' has an unknown unit: expected ms, s, min, h or d")
    try:
        value_s = float(digits) * _UNITS_S[unit]
    except ValueError:
        raise ValueError(f"'{text}' is not a duration: expected a number, such as 90, 90s, 10min or 2h") from None
    if not 0 <= value_s < float("inf"):
        raise ValueError(f"'{text}' is not a duration: expected 0 or more")
    return value_s


def number(text: str) -> float:
    """Return the number, or NaN, which is in no range."""
    try:
        return float(text)
    except ValueError:
        return math.nan


def choice(*choices: Choice) -> Callable[[str], Choice]:
    def read(text: str) -> Choice:
        for found in choices:
            if found == text:
                return found
        raise ValueError(f"expected {' or '.join(filter(None, (', '.join(choices[:-1]), choices[-1])))}")

    return read


def boolean(text: str) -> bool:
    """Accept what torchrun does: any number in its variables, and the words in its --rdzv-conf."""
    word = text.strip().lower()
    if is_whole(word):
        return int(word) != 0
    if word not in _WORDS:
        raise ValueError("expected 1 or 0, yes or no, true or false")
    return _WORDS[word]
