"""Jobs in the memory of this process. They are lost with the daemon."""

from __future__ import annotations

from rendezvousd.core.errors import NotLeader
from rendezvousd.core.job import Job


class MemoryBackend:
    """Keeps jobs as they are, because they are immutable."""

    def __init__(self) -> None:
        self._records: dict[str, tuple[Job, int]] = {}

    async def write(self, job: Job, *, expected: int) -> int:
        self._check(job.run_id, expected)
        self._records[job.run_id] = (job, expected + 1)
        return expected + 1

    async def delete(self, run_id: str, *, expected: int) -> None:
        self._check(run_id, expected)
        self._records.pop(run_id, None)

    def _check(self, run_id: str, expected: int) -> None:
        _, revision = self._records.get(run_id, (None, 0))
        if revision != expected:
            raise NotLeader(f"the record of job {run_id!r} is at revision {revision}, not {expected}")
