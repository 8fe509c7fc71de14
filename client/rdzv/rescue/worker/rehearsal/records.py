"""What a worker records in a rehearsal, and the files in which it and its launcher exchange that. It needs no torch."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Literal

from rdzv.rescue.worker.budget.spent import Spent
from rdzv.rescue.worker.check.sketches import Kernels, Sketches
from rdzv.rescue.worker.stores.slots.cover import Setup

# In a temporary folder of the launcher. A worker's record has its rank as its name.
PLAN, WRITES = "plan", "writes"
COMPARED = 3  # steps
BATCHES = 2  # of each loader process before the rescue. The first one only sets it up
KEYS, LENGTH = ".keys()", ".__len__()"  # end the names for the size of a dictionary, and of another container


@dataclass(frozen=True, kw_only=True)
class Plan:
    """What the workers do next."""

    number: int = 0
    # Keep a rescue and record the steps after it; record the first steps; report the first step; train on; exit.
    task: Literal["rescue", "repeat", "resume", "idle", "exit"] = "rescue"
    after: int = 1  # steps before the rescue
    awaited: tuple[str, ...] = ()  # events, of which one must precede the rescue. Empty: none must
    seen: tuple[str, ...] = ()  # in earlier rounds
    step: int | None = None  # of the rescue whose steps are repeated
    updates: int = 1  # of a step
    victim: int = -1  # this rank gets SIGKILL at once


@dataclass
class LoadRecord:
    """A data set and its collator around the load of one batch."""

    key: str = ""  # the same samples have it in each round
    before: Sketches = field(default_factory=dict)
    after: Sketches = field(default_factory=dict)
    loader: int = 0  # stands for its processes, or for the data set if it has none
    processes: int = 0
    number: int = 0  # among the batches of `loader`, from 1
    last: float = math.inf  # the number after which the processes end

    @property
    def is_setup(self) -> bool:
        """Whether this is the first load of its process, which may open files and note a pid."""
        return self.number <= max(self.processes, 1)


@dataclass
class Moment:
    """A rank just before an update. It has the gradients of this step, and still the weights of the last one."""

    inputs: list[Sketches] = field(default_factory=list)  # of each outermost forward pass with gradients
    loads: list[LoadRecord] = field(default_factory=list)  # of the batches that have arrived for these passes
    weights: Sketches = field(default_factory=dict)
    buffers: Sketches = field(default_factory=dict)
    optimizer: Sketches = field(default_factory=dict)
    gradients: Sketches = field(default_factory=dict)
    random: Sketches = field(default_factory=dict)
    variables: Sketches = field(default_factory=dict)
    owners: dict[str, str] = field(default_factory=dict)  # the variables that have the modules and optimizers
    at: float = 0.0  # on the monotonic clock


@dataclass
class Take:
    """The record of one rank in one round."""

    early: Moment | None = None  # at the first update, which shows what the training changes
    moments: list[Moment] = field(default_factory=list)  # after the rescued step
    step: int | None = None  # the rescued one, or the first that ends after the restart
    updates: int = 1  # of a step
    style: str = ""  # "loop", "point" or "trainer"
    kernels: Kernels = "cpu"
    changing: set[str] = field(default_factory=set)  # the values of data sets that a load changes after the set-up
    earlier: set[tuple[str, str]] = field(default_factory=set)  # the names and checks that loads gave before the rescue
    problem: Literal["", "not followed", "not saved", "nothing new"] = ""
    events: set[str] = field(default_factory=set)  # of rdzv.rescue.worker.rehearsal, in its process
    passed: set[str] = field(default_factory=set)  # those before the rescue, on any rank
    setup: Setup | None = None
    handles: list[str] = field(default_factory=list)
    followed_s: list[float] = field(default_factory=list)  # between updates, without the time to record them
    alone_s: list[float] = field(default_factory=list)  # the same after the rescue
    save_s: float = 0.0
    spent: Spent = field(default_factory=Spent)  # by the rescue, while it has followed the training

    def note(self, load: LoadRecord, *, is_earlier: bool) -> None:
        """An entry that only appears is no change, because a cache gains entries."""
        changed = {name: it.check for name, it in load.after.items() if load.before.get(name, it).check != it.check}
        self.changing.update(() if load.is_setup else changed)
        self.earlier.update(changed.items() if is_earlier else ())
