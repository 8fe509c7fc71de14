"""The times between a training's last faults, from which its interval follows. Pure."""

from __future__ import annotations

import statistics
from typing import NamedTuple

from rdzv.rescue.worker.stores.slots.pace import PROBATION_S

REMEMBERED = 3


class FaultHistory(NamedTuple):
    """Each saved step has these fields, so a requeue keeps them. Only the time of training counts."""

    since_s: float = 0.0  # the last fault, or the start
    between_s: tuple[float, ...] = ()
    is_stop: bool = False  # a planned stop has saved this step

    @property
    def usual_s(self) -> float:
        return statistics.median_low(self.between_s or (0.0,))

    def after(self, trained_s: float, *, is_stop: bool) -> FaultHistory:
        """Return the history of a step that a round saves after this much training."""
        return FaultHistory(self.since_s + trained_s, self.between_s, is_stop)

    def resumed(self) -> FaultHistory:
        """Return the history with which a round begins at this step.

        Rule "The interval remembers": Each resume counts as a fault, unless a planned stop has saved its step. Two
        faults within ten minutes clear the history.
        Why: A job on spot nodes restarts all day and loses nothing by that. A burst of faults predicts further ones.
        Checked in tests/rescue/unit/worker/stores/test_fault_history.py.
        """
        if self.is_stop:
            return FaultHistory(self.since_s, tuple(self.between_s))
        if self.since_s < PROBATION_S:
            return FaultHistory()
        return FaultHistory(between_s=(*self.between_s, self.since_s)[-REMEMBERED:])
