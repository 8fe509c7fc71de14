"""Ends the content of stores with the round or the job that it belongs to."""

from __future__ import annotations

from typing import Protocol

from rendezvousd.common.model import JobUid
from rendezvousd.core.job import Job


class Namespaces(Protocol):
    """A service that keeps the content of stores."""

    def round_over(self, round_uid: str) -> None: ...

    def job_gone(self, job_uid: str) -> None: ...


class Lifetimes:
    """Notifies the services that keep content."""

    def __init__(self) -> None:
        self._keepers: list[Namespaces] = []

    def add(self, keeper: Namespaces) -> None:
        self._keepers.append(keeper)

    def job_changed(self, before: Job | None, job: Job) -> None:
        """End the content of the round that ran before, if it no longer runs."""
        if before is None:
            return
        if before.running is not None and (job.running is None or job.running.uid != before.running.uid):
            for keeper in self._keepers:
                keeper.round_over(before.running.uid)

    def job_gone(self, uid: JobUid) -> None:
        for keeper in self._keepers:
            keeper.job_gone(uid)
