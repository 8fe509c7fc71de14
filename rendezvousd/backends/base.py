"""Storage for jobs and stores that can outlive the daemon."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Protocol

from rendezvousd.common.model import JobUid
from rendezvousd.core.job import Job


@dataclass(frozen=True, slots=True, kw_only=True)
class Shared:
    """What daemons on one backend share, if the backend outlives them."""

    daemon_id: str
    takeover_s: float  # the longest time without a leader after one has died
    check_lead: Callable[[], None]  # raises NotLeader if another daemon may lead
    trouble: Callable[[], str]  # what is wrong with the backend; empty: nothing
    revision: Callable[[], int] = lambda: 0  # the newest of the backend that is known


@dataclass(frozen=True, slots=True)
class LoadedJob:
    """A job that was loaded, and the revision of its record."""

    job: Job
    revision: int


class Backend(Protocol):
    """One record for each run id, written by compare-and-set on its revision."""

    async def write(self, job: Job, *, expected: int) -> int:
        """Store the job over revision `expected` (0: absent), and return the new revision.

        Returns when the record is durable. Raises NotLeader if the revision has changed, because another daemon serves
        this job.
        """

    async def delete(self, run_id: str, *, expected: int) -> None:
        """Remove the record. Raises NotLeader as `write` does."""


class DurableBackend(Backend, Protocol):
    """A backend that outlives the daemon. Each term needs a new object."""

    unreadable: dict[str, str]  # by run id: why `load` left the record unchanged, and how to repair it

    async def load(self, now: float, overlap_s: float = 0.0) -> list[LoadedJob]:
        """Return all jobs, their timers started at `now`. The earlier leader may believe for `overlap_s` that it still
        leads. Call it first."""


class Stores(Protocol):
    """The content of jobs' stores that outlives a round, as named records."""

    records_max: int  # the most that one write takes
    bytes_max: int

    async def load(self, job_uid: JobUid) -> dict[str, bytes]:
        """Return all records of a job's store."""

    async def write(self, job_uid: JobUid, records: Mapping[str, bytes | None]) -> None:
        """Write the records and remove those that are None, all at once. Returns when this is durable. Raises NotLeader
        if another daemon leads."""

    async def drop(self, job_uid: JobUid) -> None:
        """Remove all records of a job's store. Raises NotLeader as `write` does."""

    def no_space(self) -> str:
        """Return that the backend is full, for people. Empty: it is not known to be."""


class DurableStores(Stores, Protocol):
    """The stores of a backend that outlives the daemon."""

    async def load_all(self) -> dict[JobUid, dict[str, bytes]]:
        """Return the records of all jobs."""

    async def sweep(self, keep: Iterable[JobUid]) -> None:
        """Remove the stores of all other jobs, which an earlier daemon did not remove."""
