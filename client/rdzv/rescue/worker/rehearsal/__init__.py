"""The worker's part of `rdzvrun --rehearse`. This file is all that a rescue knows of it.

recorder.py  records the steps after the rescued one
loads.py     sketches a data set, in the process that loads a batch
writes.py    notes which files the script writes
records.py   what the launcher gets; rdzv.rescue.node.rehearsal compares it

It may import the check and all parts below it in rdzv.rescue.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

listeners: list[Callable[[int | None, Callable[[], bool]], None]] = []  # empty without --rehearse
observers: list[Callable[[str], None]] = []
handles: list[str] = []  # what the rescue that was kept has left to the process, for the verdict
RESUME, EPOCH, CHECKPOINT, END = "resume", "epoch", "checkpoint", "end"
GAP = "gap"  # a step was neither read nor recorded


@dataclass
class Gaps:
    """How a rehearsal tries the interval of a healthy job. The recorder sets the first two fields."""

    interval_s: float = 0.0  # in the place of `--rescue-interval`
    must_end: bool = False  # each step is read again, so that it can be kept
    is_unread: bool = False  # the present step


gaps = Gaps()


def note(event: str) -> None:
    """Report that a training resumes from a rescue, begins an epoch, saves a checkpoint, or has made its last step."""
    for observer in observers:
        observer(event)


def after_step(step: int | None, keep: Callable[[], bool]) -> None:
    """Report a finished step, also a replayed one. All ranks call this before the next step's forward pass.

    `step`: its number, which is the same in each round; None: the script has none. A rehearsal calls `keep` once, on
    all ranks. It saves this step however long that takes, stops following the training, and returns whether it has
    saved. The script then trains on, and no further call is needed.
    """
    for listener in listeners:
        listener(step, keep)
