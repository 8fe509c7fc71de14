"""The records of the checker: what daemons have read from nodes, and what is known of rounds."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from tests.sim.world.machines import Process
from tests.sim.world.training import Worker


@dataclass
class Word:
    """What a daemon knows of a node."""

    at: float
    stream_no: int
    state: Any
    over_at: float | None = None  # its stream has ended
    busy_since: float | None = None  # it reports live processes that must not exist
    offered: set[str] = field(default_factory=set)  # the rounds that its offers named as over
    back_at: float = 0.0  # it reported then, after a silence longer than a lease or its grace ...
    before_at: float = 0.0  # ... and its last report before was then
    missed: str = ""  # the last round at the time when its silence was long enough to lose its seat


@dataclass
class Facts:
    """The state of a node, as known to the daemon that sealed a round."""

    over_for_s: float
    silent_s: float
    alive: int
    worker_group: str
    busy_for_s: float
    offer_after: str | None
    offered: set[str]
    missed: str
    leaving: bool
    gets_ready: bool
    failed_at_start: bool


@dataclass
class ObservedRound:
    uid: str
    sealed_at: float
    before: str  # the round before, as the sealing daemon last sent it
    facts: dict[str, Facts]
    daemon: Process
    number: int = 0
    sent: Any = None  # the part that all its members must receive alike
    seats: dict[int, tuple[str, int, int]] = field(default_factory=dict)  # by group rank
    services: dict[int, str] = field(default_factory=dict)  # by index
    failures: list[Worker] = field(default_factory=list)
    successes: int = 0  # of its workers
    broken_at: float | None = None  # when it was first reported as over
    deaths: list[str] = field(default_factory=list)  # of members' launchers while it was the last round

    @property
    def members(self) -> set[str]:
        return self.trainers | set(self.services.values())

    @property
    def trainers(self) -> set[str]:
        return {uid for uid, _, _ in self.seats.values()}
