"""The arithmetic from the marks of two runs to the five figures of the budget. Times are CPU seconds.

A mark is a line `PID LABEL THREAD_S PROCESS_S VALUE`. `NAME+` and `NAME-` enclose the script's own work, which no
figure includes. A step lasts from one `forward+` to the next. A gap is the time between two pieces of that work.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from statistics import fmean, median
from typing import NamedTuple


class Mark(NamedTuple):
    """The clocks of a process at one place in the script."""

    label: str
    thread_s: float
    process_s: float
    value: float = 0.0


@dataclass(slots=True)
class Step:
    """The CPU time of one step."""

    number: int  # from 1; 0 is the time before the first step
    gaps: dict[str, float] = field(default_factory=dict)  # by the label that precedes the gap
    own_s: float = 0.0
    others_s: float = 0.0  # of the other threads
    ends_epoch: bool = False
    is_unsaved: bool = False  # neither read nor recorded
    updated_at: float = 0.0  # by the wall clock; only in a cell with gaps

    @property
    def rest_s(self) -> float:
        """Return the time of the training thread without the script's own work."""
        return sum(self.gaps.values())


@dataclass(frozen=True, slots=True)
class Run:
    """The finished steps of one run, sorted by the figure that they count for."""

    start: list[Step]  # all before the second step; empty if the run did not get there
    ordinary: list[Step]
    turns: list[tuple[Step, Step]]  # the last step of an epoch, and the first of the next one
    loaders: list[tuple[float, float]]  # the CPU seconds and the greatest private MB of each loader process


class Figures(NamedTuple):
    """The figures of a run, or their limits. None means that the run has no such part."""

    step_s: float | None
    pause_s: float | None
    epoch_s: float | None
    start_s: float | None
    loader_s: float | None
    loader_mb: float | None


class StepCost(NamedTuple):
    """The CPU time that a rescue adds to the mean step."""

    training_s: float  # in the training thread
    all_s: float  # in all threads of the worker


NOTHING = Run([], [], [], [])


def parse(text: str) -> Run:
    """Return the run that wrote these marks. An incomplete last line is ignored."""
    processes: dict[str, list[Mark]] = defaultdict(list)
    for line in text.rpartition("\n")[0].splitlines():
        pid, label, *numbers = line.split()
        processes[pid].append(Mark(label, *map(float, numbers)))
    worker = next((it for it in processes.values() if it[0].label == "begin"), [])
    steps = _steps(worker)
    turns = [(it, steps[it.number + 1]) for it in steps[2:-1] if it.ends_epoch]
    ordinary = [it for it in steps[2:] if not it.ends_epoch and not steps[it.number - 1].ends_epoch]
    loaders = [_loader(it) for it in processes.values() if it is not worker]
    return Run(steps[:2] if len(steps) > 1 else [], ordinary, turns, loaders)


def _steps(marks: Sequence[Mark]) -> list[Step]:
    steps, depth, gap, others_s = [Step(0)], 0, "begin", 0.0
    for last, mark in pairwise(marks):
        step, spent_s = steps[-1], mark.thread_s - last.thread_s
        if depth:
            step.own_s += spent_s
        else:
            step.gaps[gap] = step.gaps.get(gap, 0.0) + spent_s
        if mark.label == "epoch":
            step.ends_epoch = step.number > 0
        elif mark.label in ("unsaved", "watched"):
            step.is_unsaved = mark.label == "unsaved"
            step.updated_at = mark.value
        elif mark.label == "forward+":
            step.others_s = mark.process_s - mark.thread_s - others_s
            others_s += step.others_s
            steps.append(Step(len(steps)))
        if mark.label.endswith("+"):
            depth += 1
        elif mark.label.endswith("-"):
            depth, gap = depth - 1, mark.label
    return steps[:-1]


def _loader(marks: Sequence[Mark]) -> tuple[float, float]:
    """A forked process starts with its clocks at zero."""
    own_s = sum(mark.thread_s - last.thread_s for last, mark in pairwise(marks) if last.label.endswith("+"))
    return marks[-1].process_s - own_s, max(it.value for it in marks)


def mean(values: Iterable[float]) -> float:
    """Return the mean, or 0 if there are no values."""
    return fmean(list(values) or [0.0])


def _middle(values: Iterable[float]) -> float:
    return median(list(values) or [0.0])


def pauses(run: Run, base: Run) -> list[tuple[float, int]]:
    """Return for each ordinary step how far its gaps exceed their medians in `base` at most, and the step's number."""
    labels = {label for step in base.ordinary for label in step.gaps}
    usual = {label: _middle(it.gaps[label] for it in base.ordinary if label in it.gaps) for label in labels}
    return [(max(s - usual.get(label, 0.0) for label, s in it.gaps.items()), it.number) for it in run.ordinary]


def _epoch_starts(run: Run) -> list[float]:
    usual_s = _middle(it.rest_s for it in run.ordinary)
    return [last.rest_s + first.rest_s - 2 * usual_s for last, first in run.turns]


def added(run: Run, base: Run = NOTHING) -> Figures:
    """Return what `run` takes more than `base`. Without a base, return the figures of the run itself."""
    step_s = pause_s = epoch_s = start_s = loader_s = loader_mb = None
    if run.ordinary:
        step_s = mean(it.rest_s for it in run.ordinary) - mean(it.rest_s for it in base.ordinary)
        pause_s = max(pauses(run, base))[0]
    if run.turns:
        epoch_s = max(_epoch_starts(run)) - _middle(_epoch_starts(base))
    if run.start:
        start_s = sum(it.rest_s for it in run.start) - sum(it.rest_s for it in base.start)
    if run.loaders:
        loader_s, loader_mb = (
            _middle(it[at] for it in run.loaders) - _middle(it[at] for it in base.loaders) for at in (0, 1)
        )
    return Figures(step_s, pause_s, epoch_s, start_s, loader_s, loader_mb)


def step_cost(run: Run, base: Run) -> StepCost:
    """Return what an ordinary step of `run` takes more than one of `base`."""
    training_s = added(run, base).step_s or 0.0
    others_s = mean(step.others_s for step in run.ordinary) - mean(step.others_s for step in base.ordinary)
    return StepCost(training_s, training_s + others_s)


def whole_step_s(run: Run) -> float:
    """Return the mean time of the training thread in a step, with the script's own work."""
    return mean(it.own_s + it.rest_s for it in run.ordinary)


def limits(plain: Run) -> Figures:
    """Return the most that --rescue may add to this run."""
    return Figures(max(0.003, whole_step_s(plain) / 100), 0.1, 0.3, 5.0, 0.1, 30.0)


def misses(found: Figures, most: Figures) -> list[str]:
    """Return the names of the figures that are over their limits."""
    return [name for name, it, limit in zip(Figures._fields, found, most, strict=True) if it is not None and it > limit]
