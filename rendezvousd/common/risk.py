"""What a failure would cost a job under `--rescue` now. The protocol has a message for each class."""

from __future__ import annotations

from msgspec import Struct

from rendezvousd.common.text import age_text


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


def loss_text(steps: int, seconds: float, *, to_checkpoint: bool) -> str:
    """Return a loss for people, as the end of "a dead worker costs"."""
    if to_checkpoint:
        return "the steps since the last checkpoint"
    text = "1 step" if steps == 1 else f"{steps} steps"
    return f"{text} ({age_text(seconds)})" if seconds >= 1 else text
