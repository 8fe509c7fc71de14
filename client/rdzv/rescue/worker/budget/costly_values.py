"""Decide what happens to values whose copy does not fit into the budget of a step. Pure.

One slow capture, such as the first of a long list, decides nothing. A value is named after `SLOW_CAPTURES` of them, and
gives way when it has taken `GRACE_S` more than the budget. So a short job is never changed by the speed of its host.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from statistics import median

SLOW_CAPTURES = 8
GRACE_S = 1.0
INTERVAL_MAX = 256  # steps


@dataclass
class _Account:
    excess_s: float = 0.0  # over the budget. Cheap steps pay it back
    slow_s: deque[float] = field(default_factory=lambda: deque(maxlen=SLOW_CAPTURES))
    is_paced: bool = False


@dataclass(frozen=True)
class Decision:
    """What the last capture means for the values that take too long to copy."""

    named: dict[str, float]  # the values that have just proved too slow, with their seconds
    left_out: list[str]
    interval: int  # a power of two, so that ranks with different ones still have steps in common


class CostlyValues:
    """Keeps an account of the time by which each value exceeds the budget of a step."""

    def __init__(self) -> None:
        self._accounts: dict[str, _Account] = {}
        self._named: set[str] = set()

    def note(
        self,
        costs: Mapping[str, float],
        step_s: float,
        pause_s: float,
        *,
        may_pace: bool,
        is_kept: Callable[[str], bool],
    ) -> Decision:
        """`costs`: of one capture, by name. `step_s`, `pause_s`: the limits. `may_pace`: steps may go without a
        capture. `is_kept` returns whether a value must never be left out."""
        self._accounts = {name: _Account() for name, it in costs.items() if it > step_s} | self._accounts
        named, left_out = dict[str, float](), list[str]()
        for name, it in list(self._accounts.items()):
            cost_s = costs.get(name, 0.0)
            it.excess_s += min(cost_s, GRACE_S / 4) - step_s
            it.slow_s.extend([cost_s] * (cost_s > step_s))
            if it.excess_s <= 0 and not it.is_paced:
                del self._accounts[name]
            elif len(it.slow_s) == SLOW_CAPTURES:
                named |= {} if name in self._named else {name: median(it.slow_s)}
                it.is_paced |= may_pace and it.excess_s > GRACE_S
                must_go = median(it.slow_s) > pause_s or not may_pace
                left_out += [name] * (must_go and it.excess_s > GRACE_S and name in costs and not is_kept(name))
        self._named |= named.keys()
        self._accounts = {name: it for name, it in self._accounts.items() if name not in left_out}
        paced_s = sum(costs.get(name, 0.0) for name, it in self._accounts.items() if it.is_paced and may_pace)
        return Decision(named, left_out, min(2 ** math.ceil(math.log2(max(1, paced_s / step_s))), INTERVAL_MAX))
