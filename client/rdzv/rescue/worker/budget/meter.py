"""The CPU time that `--rescue` may take from the training thread, and the clock that measures it.

The comparisons of large data get what is left of the budget. A value that does not fit is named by
rdzv.rescue.worker.budget.costly_values. The copy of the tensors has its own rule, in
rdzv.rescue.worker.stores.slots.pace.
"""

from __future__ import annotations

import functools
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from statistics import median
from typing import ParamSpec, TypeVar

from rdzv.rescue.observer import allowance
from rdzv.rescue.worker.budget.spent import EPOCH_S, PAUSE_S, START_S, Spent, step_limit_s
from rdzv.state.clock import work_time

P = ParamSpec("P")
T = TypeVar("T")

START_STEPS = 2  # updates. The first one makes the state of the optimizer, which is read before the second
TIMED_STEPS = 9
AUDIT_MIN_S = 0.01


class Budget:
    """Measures the CPU time of one training's rescue, in the thread that has started it."""

    def __init__(
        self, factor: float = 1.0, *, compares_all: bool = False, clock: Callable[[], float] = work_time
    ) -> None:
        """`factor`: of all limits. `compares_all`: audits compare large data whole, and the excess does not count."""
        self.spent, self._factor, self._compares_all, self._clock = Spent(), factor, compares_all, clock
        self._thread: tuple[int, int] | None = None
        self._began: float | None = None  # the present pause
        self._own_s = 0.0  # of the present step, or of the start of an epoch
        self._updates = self._audited = 0
        self._epoch_steps = 0  # that are left of the start of an epoch
        self._last_s = 0.0  # of the last step
        self._updated_at, self._steps_s = time.monotonic(), deque[float](maxlen=TIMED_STEPS)
        self.step_s = factor * step_limit_s(0)  # what a step may cost
        self.is_resting = False  # the present step is not saved, and reading the clock would be much of its cost
        self._training_s = 0.0
        self._beside_s = 0.0

    def start(self) -> Budget:
        """Measure the calling thread. The import must not do that, or the zygote could not preload this module."""
        self._thread = os.getpid(), threading.get_ident()
        return self

    @property
    def pause_s(self) -> float:
        return self._factor * PAUSE_S

    @property
    def total_s(self) -> float:
        """The CPU time so far, in all threads."""
        return self._training_s + self._beside_s

    @contextmanager
    def beside(self) -> Iterator[None]:
        """Add a block to `total_s` if another thread runs it. The budget does not limit those."""
        began = work_time()
        try:
            yield
        finally:
            if self._thread != (os.getpid(), threading.get_ident()):
                self._beside_s += work_time() - began

    @contextmanager
    def metered(self) -> Iterator[None]:
        """Count the block as work of the rescue."""
        if self._began is not None or self._thread != (os.getpid(), threading.get_ident()):
            yield
            return
        self._began = self._clock()
        try:
            with allowance.within(self._for_comparisons(), may_exceed=self._compares_all and not self._is_step()):
                yield
        finally:
            self._end_pause()

    @contextmanager
    def of_script(self) -> Iterator[None]:
        """Leave a part of a `metered` block out, because it runs the script's code."""
        was_metered = self._began is not None
        self._end_pause()
        try:
            with allowance.within(None):
                yield
        finally:
            self._began = self._clock() if was_metered else None

    @contextmanager
    def audit(self) -> Iterator[None]:
        """Give the comparisons of the block a quarter of the budget of all steps since the last audit."""
        saved_s, self._audited = (self._updates - self._audited) * self.step_s / 4, self._updates
        seconds = min(max(saved_s, self._factor * AUDIT_MIN_S), self.pause_s / 2)
        if not self._is_step():  # the first step of an epoch has made the first changes of its new data
            seconds = max(self._for_comparisons(), self._factor * EPOCH_S / 4 * (self._epoch_steps == 1))
        with allowance.within(seconds, may_exceed=self._compares_all):
            yield

    def new_data(self) -> AbstractContextManager[None]:
        """Give the first readings of what an epoch has made their time, whatever else it has cost."""
        seconds = max(self._for_comparisons(), self._factor * EPOCH_S / 3)
        return allowance.within(seconds, may_exceed=self._compares_all)

    def note_epoch(self) -> None:
        """Count all work since the last update for the start of an epoch, until its second update."""
        self._epoch_steps = START_STEPS

    def note_loader(self, seconds: float, size: int) -> None:
        """Record what a loader's process has spent so far. Any thread may call this."""
        most_s, most_size = self.spent.loader or (0, 0)
        self.spent.loader = max(most_s, seconds), max(most_size, size)

    def note_update(self) -> None:
        """Call this once in each step."""
        spent, own_s, before, is_step = self.spent, self._own_s, self._updated_at, self._is_step()
        self._updated_at, self._updates = time.monotonic(), self._updates + 1
        self._epoch_steps = max(0, self._epoch_steps - 1)
        if self._updates <= START_STEPS:
            spent.start_s += own_s
        elif not is_step:
            spent.epoch_s = max(spent.epoch_s or 0, own_s)
        elif not self.is_resting:
            self._steps_s.append(self._updated_at - before - own_s)
            spent.steps, spent.steps_s, spent.script_s = spent.steps + 1, spent.steps_s + own_s, median(self._steps_s)
            self.step_s, self._last_s = self._factor * step_limit_s(spent.script_s), own_s
        if self._updates <= START_STEPS or not self._epoch_steps:
            self._own_s = 0.0

    def note_counted_steps(self, count: int) -> None:
        """Call this after steps that have made no call of `note_update`."""
        self._updated_at = time.monotonic()
        self._updates += count
        self._epoch_steps = max(0, self._epoch_steps - count)
        self._own_s = 0.0

    def _is_step(self) -> bool:
        return self._updates >= START_STEPS and not self._epoch_steps

    def _for_comparisons(self) -> float:
        """The rest of the budget is for the work that cannot be left out."""
        if self._is_step():
            return min(self.step_s, self.pause_s) / self._factor / 4 * (self._last_s < self.step_s)
        is_start = self._updates < START_STEPS
        whole_s = self._factor * (START_S / 3 if is_start else EPOCH_S / 4)
        return max(whole_s - self._own_s - self.spent.start_s * is_start, whole_s / 20)

    def _end_pause(self) -> None:
        if self._began is not None:
            took_s, self._began = self._clock() - self._began - allowance.take_excess(), None
            self._own_s += took_s
            self._training_s += took_s
            self.spent.pause_s = max(self.spent.pause_s, took_s * self._is_step())


present = Budget()  # of the last training that has begun


def metered(function: Callable[P, T]) -> Callable[P, T]:
    """Count each call of a function for the `present` budget."""

    @functools.wraps(function)
    def call(*args: P.args, **named: P.kwargs) -> T:
        with present.metered():
            return function(*args, **named)

    return call


def metered_unless_resting(function: Callable[P, T]) -> Callable[P, T]:
    """The same for a function of each step, which does almost nothing if that step is not saved."""
    counted = metered(function)

    @functools.wraps(function)
    def call(*args: P.args, **named: P.kwargs) -> T:
        return function(*args, **named) if present.is_resting else counted(*args, **named)

    return call
