"""The result of a rehearsal, and the texts that both kinds have. Pure."""

from __future__ import annotations

from dataclasses import dataclass

SHOWN = 4  # names in a line


@dataclass(frozen=True)
class Conclusion:
    is_same: bool
    lines: tuple[str, ...]
    is_open: bool = False  # nothing was compared


def failed(headline: str, *more: str) -> Conclusion:
    return Conclusion(False, (f"rehearsal failed: {headline}", *more))


def unfinished(why: str) -> Conclusion:
    return Conclusion(False, (f"rehearsal has no verdict: {why}",), is_open=True)


def broken(cause: str, *, has_restarted: bool) -> Conclusion:
    return failed(f"the job broke {'after' if has_restarted else 'before'} the planned restart: {cause}")
