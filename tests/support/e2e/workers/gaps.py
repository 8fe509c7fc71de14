"""Give a worker an interval in steps, so that its gaps do not depend on the speed of the machine."""

import json
import os

from rdzv.api.worker import RESCUE_JOB
from rdzv.rescue.worker.stores.slots import pace

_GIVEN = os.environ.get(RESCUE_JOB)
_STEPS = pace.Interval.steps
_STEPS_TO_LOOK = getattr(pace.Interval, "steps_to_look", None)  # the benchmarks also run releases without it


def save_one_step_in(steps):
    """Call this before a training. 0: as the launcher's options ask."""
    if _GIVEN and steps:
        os.environ[RESCUE_JOB] = json.dumps(json.loads(_GIVEN) | {"interval_s": 1})
        pace.Interval.steps = property(lambda interval: steps if interval.is_timed and interval.seconds else 1)
        pace.Interval.steps_to_look = lambda *_: steps  # so the clock ends no gap
    elif _GIVEN:
        os.environ[RESCUE_JOB] = _GIVEN
        pace.Interval.steps = _STEPS
        pace.Interval.steps_to_look = _STEPS_TO_LOOK
