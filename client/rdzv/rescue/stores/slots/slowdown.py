"""How long the transfers to the partners rest, so that they do not slow the steps down. Pure.

A transfer shares cores, memory and the network with the training, and only the times of steps show what that costs. So
a step without a transfer follows each large one, and the two are compared.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

SHARE = 0.015  # of the time, which transfers may add to the steps
SMALL_SHARE = 0.03  # of a step. No comparison could show a CPU time below this, so such a state goes in each step
FIXED_CPU_S = 0.005  # of a transfer on each node, with the check before it
CPU_S_A_BYTE = 1.6e-9
COMPARED = 15  # transfers
COMPARED_MIN = 4
REST_MAX = 40  # times the length of a transfer


class Span(NamedTuple):
    """Some whole steps."""

    steps: int
    seconds: float


def is_negligible(node_bytes: int, took_s: float, during: Span) -> bool:
    """Return whether the next transfer may follow this one at once, because it cannot have cost its share."""
    is_small = _usual_cpu_s(node_bytes) <= SMALL_SHARE * during.seconds / max(1, during.steps)
    return is_small or took_s <= SHARE * during.seconds


def _usual_cpu_s(node_bytes: int) -> float:
    return FIXED_CPU_S + node_bytes * CPU_S_A_BYTE


class Slowdown:
    """Estimates the cost of a transfer from the last comparisons."""

    def __init__(self) -> None:
        self._costs_s: deque[float] = deque(maxlen=COMPARED)

    def compare(self, during: Span, after: Span) -> None:
        """Add the steps of a transfer, and those until the next one."""
        if during.steps and after.steps:
            self._costs_s.append(during.seconds - during.steps * after.seconds / after.steps)

    def rest_s(self, node_bytes: int, took_s: float, during: Span) -> float:
        """Return the rest after a transfer that has taken this long, within these steps.

        Its cost is taken to be its usual CPU time, unless three quarters of the comparisons show more, or less. The
        noise of busy cores would otherwise lead both to long lags and to runs of transfers without any rest.
        """
        costs_s = sorted(self._costs_s)
        if len(costs_s) < COMPARED_MIN:
            return 0.0
        quarter = (len(costs_s) - 1) // 4
        cost_s = min(max(_usual_cpu_s(node_bytes), costs_s[quarter]), costs_s[-1 - quarter], took_s)
        return max(0.0, min(cost_s / SHARE - during.seconds, REST_MAX * during.seconds))
