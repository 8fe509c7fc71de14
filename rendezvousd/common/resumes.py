"""Which failures a resume under `--rescue` can cause."""

from __future__ import annotations

from signal import SIGABRT, SIGBUS, SIGFPE, SIGILL, SIGSEGV

from rendezvousd.common.model import HOPELESS, NOT_FINITE, OOM, PRELOAD, SPAWN

CRASHES = (SIGSEGV, SIGABRT, SIGBUS, SIGILL, SIGFPE)  # a process causes these itself. Other signals come from outside


def may_follow_from_resume(kind: str, signal: int) -> bool:
    """Return False for a worker that was killed from outside, and for the kinds of failure that have their own rule."""
    return kind == OOM or (signal in (0, *CRASHES) and kind not in (*HOPELESS, NOT_FINITE, PRELOAD, SPAWN))
