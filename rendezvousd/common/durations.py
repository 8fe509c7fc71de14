"""Durations for people, in three precisions."""

from __future__ import annotations

from typing import NamedTuple

MINUTE, HOUR, DAY = 60, 3600, 86400
_UNITS_S = {"ms": 0.001, "s": 1, "min": MINUTE, "h": HOUR, "d": DAY, "days": DAY}


class _Form(NamedTuple):
    from_s: float  # the shortest duration that has this form
    unit: str
    decimals: int = 0
    second_unit: str = ""  # for the rest, if there is one


_ROUGH = (_Form(2 * DAY, "days"), _Form(2 * HOUR, "h"), _Form(2 * MINUTE, "min"), _Form(0, "s"))
_USUAL = (
    _Form(DAY, "d", second_unit="h"),
    _Form(HOUR, "h", second_unit="min"),
    _Form(2 * MINUTE, "min"),
    _Form(10, "s"),
    _Form(0, "s", decimals=1),
)
_FINE = (_Form(1, "s", decimals=2), _Form(0, "ms", decimals=1))


def age_text(seconds: float) -> str:
    """Return a rough time, in the largest unit of which it has two: "45 s", "90 min", "3 days"."""
    return _text(max(0.0, seconds), _ROUGH)


def duration(seconds: float) -> str:
    """Return a duration in at most two units: "0.4 s", "45 s", "4 min", "3 h 12 min"."""
    return _text(seconds, _USUAL)


def fine_duration(seconds: float) -> str:
    """Return a measured time: "12.5 ms", "1.25 s"."""
    return _text(seconds, _FINE)


def _text(seconds: float, forms: tuple[_Form, ...]) -> str:
    form = next((form for form in forms if seconds >= form.from_s), forms[-1])
    if not form.second_unit:
        return f"{seconds / _UNITS_S[form.unit]:.{form.decimals}f} {form.unit}"
    count, rest_s = divmod(seconds, _UNITS_S[form.unit])
    rest = rest_s // _UNITS_S[form.second_unit]
    return f"{count:.0f} {form.unit}" + (f" {rest:.0f} {form.second_unit}" if rest else "")
