"""What a worker records in a rehearsal, and the files in which it and its launcher exchange that. It needs no torch."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal, NamedTuple, TypeAlias

# In a temporary folder of the launcher. A worker's record has its rank as its name.
PLAN, WRITES, RELEASE = "plan", "writes", "release"
COMPARED = 3  # steps


class Sketch(NamedTuple):
    """Stands for a value. The distance between the `numbers` of two sketches estimates that between their values."""

    kind: Literal["tensor", "int", "float", "other"]
    check: str  # equal if all bits are
    numbers: tuple[float, ...] = ()


Sketches: TypeAlias = dict[str, Sketch]


@dataclass
class Moment:
    """A rank just before an update. It has the gradients of this step, and still the weights of the last one."""

    inputs: list[Sketches] = field(default_factory=list)  # of each outermost forward pass with gradients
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
    kernels: Literal["cpu", "gpu", "deterministic"] = "cpu"
    has_loader_processes: bool = False
    problem: Literal["", "not followed", "not saved"] = ""
    followed_s: list[float] = field(default_factory=list)  # between updates, without the time to record them
    alone_s: list[float] = field(default_factory=list)  # the same after the rescue
    save_s: float = 0.0
