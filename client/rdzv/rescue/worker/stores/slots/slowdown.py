"""How long the transfers to the partners rest, so that they do not slow the steps down. Pure.

A transfer shares cores, memory and the network with the training. Its CPU time shows the cost of the cores. Only the
times of steps show the rest, so a step without a transfer follows each large one, and the two are compared.
"""

from __future__ import annotations

import statistics
from collections import deque
from typing import NamedTuple

SHARE = 0.015  # of the time, which transfers may add to the steps
TINY_BYTES = 1 << 20  # on a node
SMALL_BYTES_A_S = 20e6  # no comparison could show the traffic of a lower rate
QUICK_STEP_S = 0.2  # a shorter step notices even the few milliseconds of an empty transfer
TIMED = 3  # transfers. With more, the busy start of a job would keep the rests long
COMPARED = 15
COMPARED_MIN = 4
NOISE_S = 0.15  # of steps on busy cores. Comparisons cannot disprove a shorter delay
REST_MAX = 40  # times the length of a transfer


class Span(NamedTuple):
    """Some whole steps."""

    steps: int
    seconds: float


class CoreTimes(NamedTuple):
    """How long the training's thread has run on a core, and how long it has waited for one."""

    ran_s: float
    waited_s: float

    def since(self, then: CoreTimes) -> CoreTimes:
        return CoreTimes(self.ran_s - then.ran_s, self.waited_s - then.waited_s)


def delay_s(cpu_s: float, during: Span, training: CoreTimes) -> float:
    """Return how long a transfer with this CPU time has held these steps up.

    On a shared core, it takes longer by the same factor as the training. It costs nothing while the training sleeps,
    or has a core of its own.
    """
    if training.ran_s <= 0:  # gVisor does not count
        return cpu_s
    wanted_s = training.ran_s + training.waited_s
    stretch = wanted_s / training.ran_s
    awake_share = wanted_s / max(during.seconds, wanted_s)
    return min(cpu_s * stretch * awake_share, training.waited_s)


class Slowdown:
    """Estimates the cost of a transfer from the last ones."""

    def __init__(self) -> None:
        self._delays_s: deque[float] = deque(maxlen=TIMED)
        self._costs_s: deque[float] = deque(maxlen=COMPARED)

    def note_delay(self, seconds: float) -> None:
        """Add the `delay_s` of a transfer."""
        self._delays_s.append(seconds)

    def compare(self, during: Span, after: Span) -> None:
        """Add the steps of a transfer, and those until the next one."""
        if during.steps and after.steps:
            self._costs_s.append(during.seconds - during.steps * after.seconds / after.steps)

    def is_negligible(self, node_bytes: int, took_s: float, during: Span) -> bool:
        """Return whether the next transfer may follow this one at once, without a comparison."""
        allowed_s = SHARE * during.seconds
        if took_s <= allowed_s:
            return True
        step_s = during.seconds / max(1, during.steps)
        if step_s < QUICK_STEP_S or node_bytes > SMALL_BYTES_A_S * step_s:
            return False
        return node_bytes <= TINY_BYTES or self._usual_delay_s() <= allowed_s

    def rest_s(self, took_s: float, during: Span) -> float:
        """Return the rest after a transfer that has taken this long, within these steps."""
        if len(self._costs_s) < COMPARED_MIN:
            return 0.0
        return max(0.0, min(self.cost_s(took_s) / SHARE - during.seconds, REST_MAX * during.seconds))

    def cost_s(self, took_s: float) -> float:
        """Return how long a transfer of this length holds the steps up.

        Its cost is its usual delay, unless three quarters of the comparisons show more, or less. The
        noise of busy cores would otherwise lead both to long lags and to runs of transfers without any rest.
        """
        costs_s = sorted(self._costs_s)
        if len(costs_s) < COMPARED_MIN:
            return self._usual_delay_s()
        quarter = (len(costs_s) - 1) // 4
        at_least_s = costs_s[quarter]
        at_most_s = min(max(costs_s[-1 - quarter], NOISE_S), took_s)
        return min(max(self._usual_delay_s(), at_least_s), at_most_s)

    def _usual_delay_s(self) -> float:
        return statistics.median_low(self._delays_s or [0.0])
