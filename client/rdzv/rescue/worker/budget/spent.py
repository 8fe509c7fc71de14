"""The five limits of the budget of `--rescue`, and what a training has used of them. It needs no torch."""

from __future__ import annotations

from dataclasses import dataclass

STEP_SHARE, STEP_MIN_S = 0.01, 0.003  # of a step on average, audits included
PAUSE_S = 0.1  # in a step
EPOCH_S = 0.3  # from the last update of an epoch to the second of the next
START_S = 5.0  # until the second update
LOADER_S, LOADER_BYTES = 0.1, 30e6  # of a loader's process in an epoch


def step_limit_s(script_s: float) -> float:
    """Return what a step may cost, if it takes this long without a rescue."""
    return max(STEP_SHARE * script_s, STEP_MIN_S)


@dataclass
class Spent:
    """CPU seconds of one rank. None: that has not happened."""

    steps: int = 0
    steps_s: float = 0.0
    script_s: float = 0.0  # the duration of a step without those
    pause_s: float = 0.0  # the longest
    epoch_s: float | None = None  # the most
    start_s: float = 0.0
    loader: tuple[float, int] | None = None  # the most seconds and bytes of a process
