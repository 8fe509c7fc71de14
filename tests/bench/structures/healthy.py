"""What a healthy job pays for a saved and for an unsaved step, and over a month. Times are CPU seconds.

A saved step includes the records of the next two steps, and all comparisons that follow a gap of five minutes. An
unsaved step leaves out the model's own work, which corrects for a drift of the machine's speed.
"""

from __future__ import annotations

from itertools import groupby, pairwise
from statistics import fmean, median
from typing import NamedTuple

from rdzv.rescue.worker.stores.slots.pace import paying_interval_s
from tests.bench.structures.figures import Run, Step

MONTH_S = 30 * 86_400
STEP_S = 1.0
SAMPLE_S = 60


class HealthyCosts(NamedTuple):
    saved_s: float  # in all threads, with the records of the steps after it
    unsaved_s: float  # in the training thread
    background_share: float  # of the time, in the threads that watch memory, disk and signals by the clock

    @property
    def month_share(self) -> float:
        """The share of a month without a fault, which the steps pay at the automatic interval."""
        intervals_s = (paying_interval_s(self.saved_s, at) for at in range(0, MONTH_S, SAMPLE_S))
        saving = fmean(self.saved_s / max(STEP_S, seconds) for seconds in intervals_s)
        return saving + self.unsaved_s / STEP_S


def costs(run: Run, base: Run) -> HealthyCosts | None:
    """Return what `run` takes more than `base`. None: it has no saved step between two gaps."""
    # A step ends at the next forward pass, so the one before a saved step has a part of its work.
    marked = [(step.is_unsaved and following.is_unsaved, step) for step, following in pairwise(run.ordinary)]
    groups = [(key, [step for _, step in group]) for key, group in groupby(marked, lambda pair: pair[0])]
    saves = [steps for is_unsaved, steps in groups[1:-1] if not is_unsaved]
    if not saves:
        return None
    unsaved = [step for is_unsaved, step in marked if is_unsaved]
    usual_s = median(step.rest_s + step.others_s for step in unsaved)
    saved_s = median(sum(step.rest_s + step.others_s - usual_s for step in steps) for steps in saves)
    # The machine's speed drifts between two runs by more than an unsaved step costs. The model's own work shows that.
    drift = median(step.own_s for step in unsaved) / median(step.own_s for step in base.ordinary)
    unsaved_s = _usual_rest_s(unsaved) - drift * _usual_rest_s(base.ordinary)
    background = _others_share(unsaved, run) - _others_share(base.ordinary, base)
    return HealthyCosts(max(0, saved_s), max(0, unsaved_s), max(0, background))


def _usual_rest_s(steps: list[Step]) -> float:
    return median(step.rest_s for step in steps)


def _others_share(steps: list[Step], run: Run) -> float:
    step_s = fmean(second.updated_at - first.updated_at for first, second in pairwise(run.ordinary))
    return median(step.others_s for step in steps) / step_s
