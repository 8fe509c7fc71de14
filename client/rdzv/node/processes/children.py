"""What the supervisor knows of the processes that it has started."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field

from rdzv.node.processes.facts import ProcessFact


class NotStarted(Exception):
    """The reason why a process was not started."""


@dataclass(slots=True)
class SpawnedWorkers:
    """The workers of one `spawn`. Until all are started their exits are held back, because they are dropped if the
    start fails."""

    held: list[ProcessFact] | None = field(default_factory=list)


@dataclass(slots=True, kw_only=True, eq=False)
class Child:
    """A process, from the order to start it until its end is known."""

    started: asyncio.Future[int]  # the pid, or NotStarted
    gone: asyncio.Event = field(default_factory=asyncio.Event)
    pid: int = 0
    ordered: bool = False  # its end was ordered, and is not reported


@dataclass(slots=True, kw_only=True, eq=False)
class WorkerProcess(Child):
    round_uid: str
    local_rank: int
    batch: SpawnedWorkers
    is_adopted: bool = False  # it is no child of the spawner


@dataclass(slots=True, kw_only=True, eq=False)
class HelperProcess(Child):
    name: str
    awaited: bool  # a caller waits for it; otherwise a failed start is reported
