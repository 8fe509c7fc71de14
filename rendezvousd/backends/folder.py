"""Jobs and their stores in a folder, as tables (folder_state.py, local_state.py).

    jobs/<run id>        `head`, and `parts/<name>` (core/persistence/record_writer.py)
    <name>/<job uid>     the records of a store, a history, or the cordons

Tables and records that this version does not know are kept.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from rendezvousd.backends.base import LoadedJob
from rendezvousd.backends.tables import TableSet
from rendezvousd.common.model import JobUid
from rendezvousd.core.errors import NotLeader
from rendezvousd.core.job import Job
from rendezvousd.core.persistence import record_reader, record_writer, records

log = logging.getLogger(__name__)

JOBS, HEAD, PARTS = "jobs/", "head", "parts/"


@dataclass(slots=True)
class _Kept:
    revision: int
    values: Mapping[str, bytes]
    record: record_writer.Record | None = None  # None: this daemon has not written it yet
    unknown: records.Unknown | None = None


class FolderBackend:
    """The records of all jobs. Each term needs a new object, and `load` must be called first."""

    def __init__(self, tables: TableSet, tree: str) -> None:
        self._tables, self._tree = tables, tree
        self._kept: dict[str, _Kept] = {}
        self.unreadable: dict[str, str] = {}

    async def load(self, now: float, overlap_s: float = 0.0) -> list[LoadedJob]:
        """See DurableBackend.load."""
        found = []
        for table in self._tables.names(JOBS):
            run_id, stored = table.removeprefix(JOBS), await self._tables.read(table)
            values = {name: data for name, data in stored.items() if name == HEAD or name.startswith(PARTS)}
            parts = {name.removeprefix(PARTS): data for name, data in values.items() if name != HEAD}
            head = values.get(HEAD, b"")
            try:
                job = record_reader.load(head, parts, seed=secrets.token_hex(16), now=now, overlap_s=overlap_s)
            except records.RecordError as error:
                self.unreadable[run_id] = (
                    f"the record of job {run_id!r} in {self._tree} cannot be read: {error}. The job is not served. "
                    "Run a daemon that reads this record"
                )
                log.error("%s", self.unreadable[run_id], extra={"run_id": run_id})  # noqa: TRY400
                continue
            self._kept[run_id] = _Kept(1, values, unknown=records.find_unknown(head, parts))
            found.append(LoadedJob(job, 1))
        return found

    async def write(self, job: Job, *, expected: int) -> int:
        """See Backend.write. If nothing that is stored has changed, no file is written."""
        kept = self._at(job.run_id, expected)
        record = record_writer.dump(job, kept.record, kept.unknown)
        values = {HEAD: record.head, **{PARTS + name: data for name, data in record.parts.items()}}
        changes: dict[str, bytes | None] = dict.fromkeys(kept.values.keys() - values.keys())
        changes |= {name: data for name, data in values.items() if kept.values.get(name) != data}
        kept = self._kept[job.run_id] = _Kept(expected + bool(changes), values, record, kept.unknown)
        if changes:
            await self._tables.write({JOBS + job.run_id: changes})
        return kept.revision

    async def delete(self, run_id: str, *, expected: int) -> None:
        """See Backend.delete."""
        self._at(run_id, expected)
        self._kept.pop(run_id, None)
        await self._tables.write(self._tables.removal(JOBS + run_id))

    def _at(self, run_id: str, expected: int) -> _Kept:
        kept = self._kept.get(run_id, _Kept(0, {}))
        if kept.revision != expected:
            raise NotLeader(f"the record of job {run_id!r} is at revision {kept.revision}, not {expected}")
        return kept


class FolderStores:
    """The stores of all jobs. See DurableStores."""

    records_max = 4096
    bytes_max = 4 << 20

    def __init__(self, tables: TableSet, name: str) -> None:
        self._tables, self._prefix = tables, f"{name}/"

    async def load(self, job_uid: JobUid) -> dict[str, bytes]:
        return await self._tables.read(self._prefix + job_uid)

    async def load_all(self) -> dict[JobUid, dict[str, bytes]]:
        return {job_uid: await self.load(job_uid) for job_uid in self._uids()}

    async def write(self, job_uid: JobUid, records: Mapping[str, bytes | None]) -> None:
        await self._tables.write({self._prefix + job_uid: records})

    async def drop(self, job_uid: JobUid) -> None:
        await self._tables.write(self._tables.removal(self._prefix + job_uid))

    async def sweep(self, keep: Iterable[JobUid]) -> None:
        others = set(self._uids()).difference(keep)
        await self._tables.write(self._tables.removal(*(self._prefix + job_uid for job_uid in others)))

    def no_space(self) -> str:
        return self._tables.trouble

    def _uids(self) -> list[JobUid]:
        return [JobUid(table.removeprefix(self._prefix)) for table in self._tables.names(self._prefix)]
