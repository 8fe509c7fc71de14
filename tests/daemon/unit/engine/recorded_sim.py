"""A simulated job whose history is recorded."""

from __future__ import annotations

import asyncio

from rendezvousd.core.events import Event
from rendezvousd.engine.history import History, Recorded
from tests.support.job_sim import JobSim


class RecordedSim(JobSim):
    """A job whose history is recorded after each step."""

    def __init__(self, nnodes: str, max_restarts: int = 0) -> None:
        super().__init__(nnodes, max_restarts=max_restarts)
        self.history = History(now=lambda: self.now, unix=lambda: 1e9 + self.now)

    def apply(self, event: Event) -> None:
        before = self.job_or_none
        super().apply(event)
        self.history.record(before, self.job, [event])

    def recorded(self) -> list[Recorded]:
        reader, found = self.history.read("", follow=False), []

        async def read() -> None:
            while (recorded := await reader.next()) is not None:
                found.append(recorded)

        asyncio.run(read())
        return found

    def texts(self) -> list[str]:
        return [it.event.text for it in self.recorded()]
