"""What a failure would cost a job under `--rescue` now. The protocol has a message for each class."""

from __future__ import annotations

from msgspec import Struct

from rendezvousd.common.durations import age_text


class Loss(Struct, frozen=True, kw_only=True):
    """The training that the next round would repeat."""

    steps: int = 0  # with the interrupted one
    ms: int = 0  # their usual time, with that of reading data again; 0: unknown
    to_checkpoint: bool = False  # no saved step would survive, and `steps` counts only those of this round


class Risk(Struct, frozen=True, kw_only=True):
    """The losses after the death of one worker, and of one host."""

    worker: Loss
    host: Loss
    why: str = ""  # the latest steps are not saved; empty: they are
    interval_ms: int = 0  # from one saved step to the next; 0: the job has no interval now
    cost_us: int = 0  # the CPU time of a saved step; 0: unknown


def loss_text(steps: int, seconds: float, *, to_checkpoint: bool) -> str:
    """Return a loss for people, as the end of "a dead worker costs"."""
    if to_checkpoint:
        return "the steps since the last checkpoint"
    text = "1 step" if steps == 1 else f"{steps} steps"
    return f"{text} ({age_text(seconds)})" if seconds >= 1 else text


def interval_text(interval_s: float, cost_s: float) -> str:
    """Return how often a job saves, as the end of "a step is saved"."""
    return f"every {age_text(max(1, interval_s))}, which takes {1e3 * cost_s:.0f} ms"
