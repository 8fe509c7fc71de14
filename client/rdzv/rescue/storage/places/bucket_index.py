"""The trainings in a bucket, and their jobs.

trainings/KEY.JOB.LINEAGE.CHAIN.TIME[.RUN]  has the path of a training, so that a later job finds it
trainings/none.JOB.LINEAGE.none.TIME.RUN    a job with this run id has succeeded
trainings/KEY.JOB.over                      this job has ended without a success
trainings/KEY.JOB.TIME.alive                its last sign of life
"""

from __future__ import annotations

import os
import re
import time
from typing import NamedTuple

from rdzv.compat.swallowed import suppress
from rdzv.rescue.storage.core.owner import Owner
from rdzv.rescue.storage.core.retention import KEPT_DAYS
from rdzv.rescue.storage.mover_calls import StoredTraining, key_of
from rdzv.rescue.storage.places.storage import Storage

FOLDER = "trainings"
NONE = "none"  # for a key, a lineage or a chain
PATH_BYTES_MAX = 4096
# A job writes its records at this path, so it must be in a folder of rescues.
_STEM = re.compile(r"/([^\0]*/)?[^/\0]*\.(rescue|rehearsal)(-\d+)?(/[\w-]+\.aside)*/[\w-]+")


class Row(NamedTuple):
    """The name of a file in the index."""

    key: str
    job: str
    lineage: str
    chain: str
    time: str
    run: str = ""

    def __str__(self) -> str:
        return f"{FOLDER}/{'.'.join(self).removesuffix('.')}"


class Index:
    """One listing of the index. All calls raise OSError or Refused."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._names = storage.names(FOLDER)
        split = (name.removeprefix(f"{FOLDER}/").split(".") for name in self._names)
        # The oldest is the first. Runs are further apart than the clocks of their hosts.
        self.rows = sorted((Row(*parts) for parts in split if len(parts) in (5, 6)), key=lambda row: row.time)

    def announce(self, stem: bytes, owner: Owner) -> None:
        """Add a training, once for each job."""
        self._add(key_of(os.fsdecode(stem)), owner, owner.chain or NONE, stem)

    def note_success(self, owner: Owner) -> None:
        """See `Lineage.note_success`."""
        self._add(NONE, owner, NONE, b"")
        expired_at = str(time.time_ns() - KEPT_DAYS * 86400 * 10**9)
        self._storage.delete([str(row) for row in self.rows if row.key == NONE and row.time < expired_at])

    def note_end(self, job: str) -> None:
        for row in self.rows:
            if row.job == job and not self.is_over(row):
                with suppress(FileExistsError):  # several nodes do this
                    self._storage.put(_end_of(row), b"")

    def is_over(self, row: Row) -> bool:
        return _end_of(row) in self._names

    def of(self, continued: str) -> list[StoredTraining]:
        """Return the trainings of all jobs that have this lineage or chain, or a training with this key."""
        jobs = {row.job for row in self.rows if continued in (row.key, row.lineage, row.chain)}
        found = []
        for row in (row for row in self.rows if row.job in jobs):
            with suppress(FileNotFoundError):  # its job has just succeeded
                stem = b"" if row.key == NONE else self._storage.get(str(row), range(PATH_BYTES_MAX))
                if row.key == NONE or (_STEM.fullmatch(os.fsdecode(stem)) and key_of(os.fsdecode(stem)) == row.key):
                    found.append(StoredTraining(stem=stem, job=row.job, run=row.run, renewed_at=self._renewed_at(row)))
        return found

    def alive_at(self, key: str) -> float:
        """Return the last sign of life of any job with this training. One may have no row yet."""
        signs = (name for name in self._names if name.startswith(f"{FOLDER}/{key}.") and name.endswith(".alive"))
        rows = [Row(key, name.split(".")[1], NONE, NONE, "") for name in signs]
        return max((self._renewed_at(row) for row in (*rows, *self.rows) if row.key == key), default=0.0)

    def remove(self, key: str) -> None:
        self._storage.delete([name for name in self._names if name.startswith(f"{FOLDER}/{key}.")])

    def _renewed_at(self, row: Row) -> float:
        of_job = (name for name in self._names if name.startswith(f"{FOLDER}/{row.key}.{row.job}."))
        signs = (name.split(".")[2] for name in of_job if name.endswith(".alive"))
        times = [int(text) for text in (row.time, *signs) if text.isdecimal()]
        return 0.0 if self.is_over(row) else max(times, default=0) / 1e9

    def _add(self, key: str, owner: Owner, chain: str, content: bytes) -> None:
        new = Row(key, owner.job, owner.lineage or NONE, chain, str(time.time_ns()), owner.run)
        earlier = (row for row in self.rows if row._replace(time=new.time) == new)
        # A write that has failed may have left an empty row.
        if not any(self._storage.get(str(row), range(len(content))) == content for row in earlier):
            self._storage.put(str(new), content)


def sign_of_life(key: str, job: str) -> str:
    return f"{FOLDER}/{key}.{job}.{time.time_ns()}.alive"


def _end_of(row: Row) -> str:
    return f"{FOLDER}/{row.key}.{row.job}.over"
