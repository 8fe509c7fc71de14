"""Find the jobs with a timer that is due, without looking at each job in each tick."""

from __future__ import annotations

import math
from collections.abc import Mapping

from rendezvousd.engine.delivery import JobEntry


class Timers:
    """Knows the earliest `wakes_at`, `reply_due_at` and `pulse_at` of all jobs, and rests until then."""

    def __init__(self, job_entries: Mapping[str, JobEntry]) -> None:
        self._job_entries = job_entries
        self._earliest_at = -math.inf

    def changed(self) -> None:
        """Call this when a timer may have been set, or set earlier."""
        self._earliest_at = -math.inf

    def due(self, now: float) -> list[JobEntry]:
        """Return the jobs with a timer that is due. If there is one, the next call looks at all jobs again."""
        if now < self._earliest_at:
            return []
        found, earliest_at = [], math.inf
        for job_entry in self._job_entries.values():
            due_at = job_entry.pulse_at if job_entry.job.failures.silence.nodes else math.inf
            for instant in (job_entry.wakes_at, job_entry.reply_due_at):
                if instant is not None and instant < due_at:
                    due_at = instant
            if due_at < earliest_at:
                earliest_at = due_at
            if due_at <= now:
                found.append(job_entry)
        self._earliest_at = earliest_at
        return found
