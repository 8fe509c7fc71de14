"""Spread comparisons over the steps, if each step cannot afford all of them."""

from __future__ import annotations

import math
import time
from bisect import bisect
from collections.abc import Callable, Iterable, Sequence
from itertools import accumulate
from typing import NamedTuple


class Comparison(NamedTuple):
    name: str
    work: float
    find: Callable[[], str]  # returns the name of what has changed. Empty: nothing has


class Sweep:
    """Each step compares the smallest data, every second one twice as much, every fourth one four times, and so on.
    A change is *late* if the step before has skipped its comparison."""

    def __init__(self, affordable: int) -> None:
        """`affordable`: the work of a step that does the least."""
        self._affordable, self._count = affordable, 0
        self.skipped: Sequence[Comparison] = ()  # by the last step
        self.late: list[str] = []  # the caller empties this
        self.plan(())

    def plan(self, comparisons: Iterable[Comparison]) -> None:
        self._planned = sorted(comparisons, key=lambda it: it.work)
        self._totals = list(accumulate(it.work for it in self._planned))
        names = {it.name for it in self.skipped}
        self.skipped = [it for it in self._planned if it.name in names]

    def step(self, *, is_whole: bool = False, also: str = "") -> list[str]:
        """Return what has changed, of the comparisons whose turn it is, and of the one with the name `also`."""
        self._count += 1
        end = bisect(self._totals, math.inf if is_whole else self._affordable * (self._count & -self._count))
        due, rest = self._planned[:end], self._planned[end:]
        if also:
            due, rest = due + [it for it in rest if it.name == also], [it for it in rest if it.name != also]
        if changed := {it.name: name for it in due if (name := it.find())}:
            self.late += [changed[it.name] for it in self.skipped if it.name in changed]
        self.skipped = rest
        return list(changed.values())

    def overlooked(self, until: float) -> list[str]:
        """Return what has changed of that which the last step has skipped. No comparison begins after this time."""
        return [name for it in self.skipped if time.monotonic() < until and (name := it.find())]
