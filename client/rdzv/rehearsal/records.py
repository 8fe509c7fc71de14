"""What a worker records in a rehearsal, and the files in which it and its launcher exchange that. It needs no torch."""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from rdzv.rehearsal.sketches import Kernels, Sketches

PLAN = "plan"  # in a temporary folder of the launcher. A worker's record has its rank as its name
COMPARED = 3  # steps
KEYS, LENGTH = ".keys()", ".__len__()"  # end the names for the size of a dictionary, and of another container


@dataclass(frozen=True, kw_only=True)
class BasePlan:
    """What the workers do next."""

    number: int = 0
    task: str = ""  # "exit" ends them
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
class Recording:
    """The steps of one rank in one round."""

    early: Moment | None = None  # at the first update, which shows what the training changes
    moments: list[Moment] = field(default_factory=list)  # after the saved step
    kernels: Kernels = "cpu"
    changing: set[str] = field(default_factory=set)  # the values of data sets that a load changes after the set-up
    earlier: set[tuple[str, str]] = field(default_factory=set)  # the names and checks that loads gave before the save
