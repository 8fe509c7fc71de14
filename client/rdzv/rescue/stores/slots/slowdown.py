"""How long the transfers to the partners rest, so that they do not slow the steps down. Pure.

A transfer shares cores, memory and the network with the training, and only the times of steps show what that costs. So
a step without a transfer follows each large one, and the two are compared.
"""

from __future__ import annotations

import statistics
from collections import deque
from typing import NamedTuple

SHARE = 0.02  # of the time, which transfers may add to the steps
SMALL_BYTES = 4 << 20  # of a node. Their cost is within the noise of a scheduler
COMPARED = 9  # transfers
COMPARED_MIN = 4
REST_MAX = 30  # times the length of a transfer


class Span(NamedTuple):
    """Some whole steps."""

    steps: int
    seconds: float


def is_negligible(node_bytes: int, took_s: float, during: Span) -> bool:
    """Return whether the next transfer may follow this one at once, because it cannot have cost its share."""
    return node_bytes <= SMALL_BYTES or took_s <= SHARE * during.seconds


class Slowdown:
    def __init__(self) -> None:
        self._costs_s: deque[float] = deque(maxlen=COMPARED)

    def compare(self, during: Span, after: Span) -> None:
        """Add the steps of a transfer, and those until the next one."""
        if during.steps and after.steps:
            self._costs_s.append(during.seconds - during.steps * after.seconds / after.steps)

    def rest_s(self, during: Span) -> float:
        """Return the rest after a transfer. A cost counts only if three quarters of the comparisons show one."""
        costs_s = sorted(self._costs_s)
        if len(costs_s) < COMPARED_MIN or costs_s[(len(costs_s) - 1) // 4] <= 0:
            return 0.0
        return max(0.0, min(statistics.median(costs_s) / SHARE - during.seconds, REST_MAX * during.seconds))
