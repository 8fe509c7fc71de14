"""The plans and records of a rehearsal of rescues. It needs no torch."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

from rdzv.rehearsal.records import BasePlan, LoadRecord, Recording
from rdzv.rescue.worker.budget.spent import Spent
from rdzv.rescue.worker.stores.slots.cover import Setup

WRITES = "writes"  # a file beside the plan
BATCHES = 2  # of each loader process before the rescue. The first one only sets it up


@dataclass(frozen=True, kw_only=True)
class Plan(BasePlan):
    # Keep a rescue and record the steps after it; record the first steps; report the first step; train on; exit.
    task: Literal["rescue", "repeat", "resume", "idle", "exit"] = "rescue"
    after: int = 1  # steps before the rescue
    awaited: tuple[str, ...] = ()  # events, of which one must precede the rescue. Empty: none must
    seen: tuple[str, ...] = ()  # in earlier rounds
    step: int | None = None  # of the rescue whose steps are repeated
    updates: int = 1  # of a step


@dataclass
class Take(Recording):
    step: int | None = None  # the rescued one, or the first that ends after the restart
    updates: int = 1  # of a step
    style: str = ""  # "loop", "point" or "trainer"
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
