"""The worker's part of `rdzvrun --rehearse`. `after_step` is all that a rescue knows of it.

recorder.py  records the steps after the rescued one
census.py    finds and sketches values
loads.py     does so for a data set, in the process that loads a batch
writes.py    notes which files the script writes
records.py   what the launcher gets; rdzv.node.launcher.rehearsal compares it
"""

from __future__ import annotations

from collections.abc import Callable

listeners: list[Callable[[int | None, Callable[[], bool]], None]] = []  # empty without --rehearse


def after_step(step: int | None, keep: Callable[[], bool]) -> None:
    """Report a finished step, also a replayed one. All ranks call this before the next step's forward pass.

    `step`: its number, which is the same in each round; None: the script has none. A rehearsal calls `keep` once, on
    all ranks. It saves this step however long that takes, stops following the training, and returns whether it has
    saved. The script then trains on, and no further call is needed.
    """
    for listener in listeners:
        listener(step, keep)
