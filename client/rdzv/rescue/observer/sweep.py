"""Spread comparisons over the steps, if each step cannot afford all of them."""

from __future__ import annotations

import math
import time
from bisect import bisect
from collections import deque
from collections.abc import Callable, Iterable
from itertools import accumulate
from typing import Any, NamedTuple

from rdzv.rescue.observer import allowance
from rdzv.state.clock import work_time
from rdzv.state.policy import TURNS_MIN_S


class Comparison(NamedTuple):
    """Compares some data with its beginning. A slice should take less than a millisecond."""

    name: str
    work: float  # of all slices
    find: Callable[[int], str]  # gets the number of a slice, and returns the name of what has changed, if anything has
    slices: int = 1


class Readings:
    """The first reading of each slice of some data. A slice that `begin` has left gets it at its first turn."""

    def __init__(self, slices: int) -> None:
        self.first: list[Any] = [None] * slices

    @property
    def are_whole(self) -> bool:
        return None not in self.first

    def begin(self, read: Callable[[int], object], has_time: Callable[[], bool]) -> None:
        """Read the first slice, where a script begins to fill an array, and others while there is time. A sweep goes
        forwards, so these go backwards."""
        for at in (-at for at in range(len(self.first)) if self.first[-at] is None):
            self.first[at] = read(at % len(self.first))
            if not has_time():
                return

    def hold(self, at: int, now: object) -> bool:
        """Return whether a reading is equal to the first one of its slice."""
        if self.first[at] is None:
            self.first[at] = now
        return bool(self.first[at] == now)


class Sweep:
    """Each step compares the smallest data whole. The rest takes turns, one slice at a time: for as much work again,
    and then while the allowance lasts. A change is *late* if the step before has not compared all of its data."""

    def __init__(self, affordable: int, *, is_timed: bool = False) -> None:
        """`affordable`: the work of the data that each step compares whole. `is_timed`: the clock also limits the
        first turns, because work does not predict their time."""
        self._affordable, self._is_timed = affordable, is_timed
        self._owed_s = 0.0  # by turns that have taken too long
        self._next: dict[str, int] = {}  # the slice whose turn it is, by name
        self._turns: deque[Comparison] = deque()
        self._compared: dict[str, int] | None = None  # the number of slices in the last step. None: all
        self.late: list[str] = []  # the caller empties this
        self.plan(())

    def plan(self, comparisons: Iterable[Comparison]) -> None:
        """Those with the names of earlier ones keep their turn."""
        planned = sorted(comparisons, key=lambda it: it.work)
        end = bisect(list(accumulate(it.work for it in planned)), self._affordable)
        places = {it.name: at for at, it in enumerate(self._turns)}
        self._smallest = planned[:end]
        self._turns = deque(sorted(planned[end:], key=lambda it: places.get(it.name, -1)))
        self._next = {it.name: self._next.get(it.name, 0) % it.slices for it in self._turns}

    @property
    def is_whole(self) -> bool:
        """Whether the last step has compared everything."""
        return self._compared is None or not self._turns

    def skip(self) -> list[str]:
        """Call this in the place of `step` for a step that compares nothing."""
        self._compared = {}
        return []

    def has_skipped(self, comparison: Comparison) -> bool:
        return self._compared is not None and self._compared.get(comparison.name, 0) < comparison.slices

    def step(self, *, is_audit: bool = False) -> list[str]:
        """Return what has changed. Without an allowance an audit compares everything, and another step the least."""
        changed = {it.name: name for it in self._smallest if (name := _first_change(it))}
        has_time = allowance.share() if is_audit or (allowance.is_limited() and not self._owed_s) else bool
        compared, ended, work = dict[str, int](), list[Comparison](), 0.0
        until = self._least_until()
        while self._turns and ((work < self._affordable and work_time() < until) or has_time()):
            it = self._turns.popleft()
            at, compared[it.name] = self._next[it.name], compared.get(it.name, 0) + 1
            self._next[it.name], work = (at + 1) % it.slices, work + it.work / it.slices
            (self._turns if compared[it.name] < it.slices else ended).append(it)
            if (name := it.find(at)) and changed.get(it.name) != name:
                changed[it.name] = name
                self.late += [name] * self.has_skipped(it)
        self._owed_s = max(0, work_time() - until) if until < math.inf and not is_audit else 0
        self._compared = compared if self._turns else None
        self._turns += ended
        return list(changed.values())

    def _least_until(self) -> float:
        is_timed = self._is_timed and self._turns and allowance.is_limited()
        return work_time() + TURNS_MIN_S - self._owed_s if is_timed else math.inf

    def overlooked(self, until: float) -> list[str]:
        """Return what has changed of that which the last step has skipped. No slice begins after this time."""
        left = deque((it, 0) for it in self._turns if self.has_skipped(it))
        found = []
        while left and time.monotonic() < until:
            it, count = left.popleft()
            if name := it.find((self._next[it.name] + count) % it.slices):
                found.append(name)
            elif count + 1 < it.slices:
                left.append((it, count + 1))
        return found


def _first_change(comparison: Comparison) -> str:
    return next(filter(None, map(comparison.find, range(comparison.slices))), "")
