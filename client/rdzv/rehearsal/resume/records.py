"""The plans and recordings of a rehearsal of a script's own resume. It needs no torch."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

from rdzv.rehearsal.records import BasePlan, Moment, Recording

REFUSAL = "refusal"  # a file beside the plan, with the reason why a worker has ended the rehearsal


@dataclass(frozen=True, kw_only=True)
class Plan(BasePlan):
    # Record the steps after the next save; record the first steps; wait to be stopped; exit.
    task: Literal["save", "repeat", "idle", "exit"] = "save"
    began_ns: int = 0  # the time of the rehearsal's start. Older files are not its own
    first: int = 0  # the steps of the round before a save counts, or before the recording begins
    last: int = 0  # the steps before the last repeated one


@dataclass(frozen=True, kw_only=True)
class Place:
    """The batch that a DataLoader has returned last."""

    samples: str = ""  # stands for their indexes. Empty: the data set is a stream
    number: int = 0  # in its iteration, from 1
    begins_epoch: bool = False  # that iteration has begun in this step
    epoch: int | None = None  # of its sampler
    has_workers: bool = False  # their random numbers are not seen


@dataclass
class Step(Moment):
    mark: int = 0  # the earlier steps of this round
    follows_save: bool = False
    place: Place | None = None
    updated: dict[int, str] = field(default_factory=dict)  # the parameters by id, with their names in `weights`
    # Whether a global generator has moved: before the first forward pass, inside of one, and after one.
    draws_before: bool = False
    draws_inside: bool = False
    draws_after: bool = False
    began_at: float = 0.0  # of its first forward pass, on the monotonic clock


@dataclass
class Take(Recording):
    steps: list[Step] = field(default_factory=list)  # the `moments`
