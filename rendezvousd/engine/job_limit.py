"""The limit on the number of jobs (--max-jobs), and which job is dropped for a new one when it is reached."""

from __future__ import annotations

import logging
from collections.abc import Container, Mapping

from rendezvousd.core.errors import NoRoom
from rendezvousd.core.job import Job
from rendezvousd.core.machine import wakes_at
from rendezvousd.core.membership.ending import forgettable_at, outcome_was_read_at
from rendezvousd.engine.delivery import JobEntry
from rendezvousd.logging_setup import LineLimit

log = logging.getLogger("rendezvousd.job_limit")
log.addFilter(LineLimit(10))

# Refused launchers retry every second, and the search for a job to drop looks at all jobs.
LOOK_S = 0.5
# refused jobs that are remembered
REFUSED_MAX = 1024


class JobLimit:
    """Counts the existing jobs, and new ones that are not durable yet."""

    def __init__(self, most: int, job_entries: Mapping[str, JobEntry], unserved: Container[str]) -> None:
        """`unserved`: run ids of jobs whose records must not be changed."""
        self._most = most
        self._job_entries = job_entries
        self._unserved = unserved
        self._founding: set[str] = set()  # run ids of new jobs that are not durable yet
        self._leaving: set[str] = set()  # run ids of jobs that will be dropped to make room
        self._look_at = 0.0  # time of the next search, after one without a result
        self._refused: dict[str, None] = {}  # run ids whose refusal is logged

    def claim(self, run_id: str, now: float) -> str:
        """Reserve room for a new job, and return "". If there is none, return the run id of a job to drop; the new job
        can retry after that. Raises NoRoom if no job can be dropped."""
        taken = len(self._job_entries.keys() | self._founding)
        if taken < self._most:
            self._founding.add(run_id)
            self._refused.pop(run_id, None)
            return ""
        if now < self._look_at:
            raise self._full(run_id)
        since = {
            other: at
            for other, job_entry in self._job_entries.items()
            if other not in self._unserved and (at := _dispensable_since(job_entry, now)) is not None
        }
        self._leaving &= since.keys()
        if taken - len(self._leaving) < self._most:
            raise self._full(run_id)  # enough jobs are being dropped already
        if since.keys() > self._leaving:
            oldest = min(since.keys() - self._leaving, key=since.__getitem__)
            self._leaving.add(oldest)
            return oldest
        self._look_at = now + LOOK_S
        raise self._full(run_id)

    def founded(self, run_id: str) -> None:
        """Record that a new job is durable, or was not created."""
        self._founding.discard(run_id)

    def drops(self, job_entry: JobEntry, now: float) -> bool:
        """Return whether this job must be dropped now, because it is no longer needed or must make room."""
        job = job_entry.job
        due_at = job.began_at if _abandoned(job) else forgettable_at(job)
        asked = job.run_id in self._leaving and _dispensable_since(job_entry, now) is not None
        self._leaving.discard(job.run_id)
        return asked or (due_at is not None and now >= due_at)

    def _full(self, run_id: str) -> NoRoom:
        """Return the refusal. It is logged once for each new job, because its launchers retry every second."""
        if run_id not in self._refused:
            if len(self._refused) >= REFUSED_MAX:
                self._refused.pop(next(iter(self._refused)))
            self._refused[run_id] = None
            text = "the job is refused for now: this daemon serves %d, its limit (--max-jobs)"
            log.warning(text, self._most, extra={"run_id": run_id})
        return NoRoom(
            f"this daemon serves {self._most} job{'s' * (self._most > 1)}, its limit (--max-jobs); this node "
            "retries until one has ended"
        )


def next_look_at(job: Job) -> float | None:
    """Return when the job must be looked at next: because of its own timers, or to be dropped."""
    return job.began_at if _abandoned(job) else wakes_at(job)


def _never_ran(job: Job) -> bool:
    """Return whether the job never had a round and has no node left, so that no node can return to it."""
    return not job.nodes and job.watermark.round == 0 and job.recovering is None and job.ending is None


def _abandoned(job: Job) -> bool:
    """Return whether the job never ran, and no node was removed that must stay out."""
    return _never_ran(job) and not any(departure.removed for departure in job.gone.values())


def _dispensable_since(job_entry: JobEntry, now: float) -> float | None:
    """Return since when the job is over for its nodes too. None if it is needed."""
    job = job_entry.job
    if _never_ran(job):
        return job.began_at
    read_at = outcome_was_read_at(job)
    return read_at if read_at is not None and now >= read_at else None
