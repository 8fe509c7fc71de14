"""The clock for leases: those of workers (`--on-daemon-loss=stop`), and that of the leading daemon."""

from __future__ import annotations

import time

_CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)  # only Linux has the first


def boottime() -> float:
    """Return seconds of CLOCK_BOOTTIME, which also counts while the machine is suspended."""
    return time.clock_gettime(_CLOCK)
