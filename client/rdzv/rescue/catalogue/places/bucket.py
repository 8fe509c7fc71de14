"""The snapshots in a bucket. No file is renamed, changed or written twice.

trainings/KEY.JOB.LINEAGE.CHAIN.TIME  has the path of a training, so that a later job finds it
KEY/SNAPSHOT/RANK/TOKEN.shard         the body of a shard, and then the records of its ranks
KEY/SNAPSHOT/RANK/TOKEN.json          its manifest, which is written last

A shard counts only with its manifest. Each has its own, because launchers that leave write without any agreement.
"""

from __future__ import annotations

import json
import os
import re
import secrets
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import cached_property
from itertools import chain
from typing import NamedTuple

from rdzv.rescue.catalogue.core import choice
from rdzv.rescue.catalogue.core.label import Label, Name
from rdzv.rescue.catalogue.core.owner import course_of
from rdzv.rescue.catalogue.mover_calls import Listing, StoredTraining, key_of
from rdzv.rescue.catalogue.places import marks, shards, stored
from rdzv.rescue.catalogue.places.bundle import Bundle
from rdzv.rescue.catalogue.places.files import is_replaced_by
from rdzv.rescue.catalogue.places.shards import Shard
from rdzv.rescue.catalogue.places.storage import Storage, open_storage
from rdzv.rescue.catalogue.places.stored import Manifest, Stored, folder_of
from rdzv.state.errors import Refused, reason

INDEX = "trainings"
NONE = "none"  # for a lineage or a chain
PATH_BYTES_MAX = 4096
READERS = 16  # of manifests
# A job writes its records at this path, so it must be in a folder of rescues.
_STEM = re.compile(r"/([^\0]*/)?[^/\0]*\.(rescue|rehearsal)(-\d+)?(/[\w-]+\.aside)*/[\w-]+")


class _Entry(NamedTuple):
    """The name of a file in the index."""

    key: str
    job: str
    lineage: str
    chain: str
    time: str

    def __str__(self) -> str:
        return f"{INDEX}/{'.'.join(self)}"


class Bucket:
    """Any thread may call. All calls block, and raise OSError or Refused."""

    def __init__(self, place: str) -> None:
        self._place = place
        self._uploading = threading.Lock()  # one at a time bounds the memory
        self._opened: dict[str, Stored] = {}  # of the last snapshot that was read
        self.uploaded = 0  # chunks

    @cached_property
    def _storage(self) -> Storage:
        return open_storage(self._place)

    def announce(self, training: StoredTraining) -> None:
        """Add a training to the index, once for each job."""
        key = key_of(os.fsdecode(training.stem))
        new = _Entry(key, training.job, training.lineage or NONE, training.chain or NONE, str(time.time_ns()))
        if not any(entry._replace(time=new.time) == new for entry in self._index()):
            self._storage.put(str(new), training.stem)

    def trainings(self, continued: str) -> list[StoredTraining]:
        """Return the trainings of all jobs that have this lineage or chain, or a training with this key.

        The newest is the last. Runs are further apart than the clocks of their hosts.
        """
        index = self._index()
        jobs = {entry.job for entry in index if continued in (entry.key, entry.lineage, entry.chain)}
        found = []
        for entry in index:
            if entry.job in jobs:
                stem = self._storage.get(str(entry), range(PATH_BYTES_MAX))
                if _STEM.fullmatch(os.fsdecode(stem)) and key_of(os.fsdecode(stem)) == entry.key:
                    found.append(StoredTraining(stem=stem, job=entry.job, lineage=entry.lineage, chain=entry.chain))
        return found

    def write(self, shard: Shard, records: Bundle, on_progress: Callable[[], None]) -> None:
        """Upload a shard, unless the bucket has it."""
        checksums: list[int] = []

        def body() -> Iterator[bytes]:
            for chunk, checksum in shard.read(shards.chunks_in(shard.label)):
                on_progress()
                self.uploaded += 1
                checksums.append(checksum)
                yield bytes(chunk)

        with self._uploading:
            on_progress()
            if self._look_up(shard.label) is not None:
                return
            name = f"{folder_of(shard.label)}/{secrets.token_hex(4)}"
            self._storage.put(f"{name}.shard", chain(body(), records.chunks.values()))
            lengths = list(map(len, records.chunks.values()))
            manifest = Manifest(shard=shard.label, checksums=checksums, records=records.index, record_chunks=lengths)
            on_progress()
            self._storage.put(f"{name}.json", stored.encode(manifest))

    def listing(self, training: str, on_progress: Callable[[], None]) -> Listing:
        """Return the shards of a training that are in use."""
        return self._read_all(marks.in_use(self._storage.names(training)), on_progress)

    def open(self, shard: Label) -> Stored:
        """A resume at another size reads many ranges of a shard, and all must come from one file."""
        found = self._opened.get(folder_of(shard)) or self._look_up(shard)
        if found is None:
            raise Refused(f"it does not have the shard of rank {shard.ranks[0]}")
        same = {folder: other for folder, other in self._opened.items() if other.label.name == shard.name}
        self._opened = {**same, folder_of(shard): found}
        return found

    def drop(self, training: str, job: str, on_progress: Callable[[], None]) -> None:
        """Take all present snapshots of a training out of use."""
        names = self._storage.names(training)
        wanted = {f"{training}/{marks.snapshot_of(name)}/{marks.DROPPED}{job}" for name in names}
        for mark in wanted.difference(names):
            on_progress()
            self._mark(mark)

    def take_back(self, training: str, job: str, on_progress: Callable[[], None]) -> None:
        """Put the furthest complete snapshot that only this job has dropped into use again."""
        names = self._storage.names(training)
        own_marks = {name for name in names if name.endswith(f"/{marks.DROPPED}{job}")}
        dropped = set(map(marks.snapshot_of, own_marks))
        found = self._read_all(marks.in_use(set(names) - own_marks), on_progress).shards
        for name in sorted({shard.name for shard in found}, key=lambda name: -name.step):
            if str(name) in dropped and choice.is_complete([shard for shard in found if shard.name == name]):
                self._mark(f"{training}/{name}/{marks.BACK}{job}")
                return

    def remove_before(self, training: str, name: Name) -> None:
        self._delete([path for path in self._storage.names(training) if is_replaced_by(marks.snapshot_of(path), name)])

    def discard(self, training: str, name: Name) -> None:
        self._delete(self._storage.names(f"{training}/{name}"))

    def remove(self, training: str, on_progress: Callable[[], None]) -> None:
        """Remove a training that has succeeded, and the earlier runs of its command with the same course.

        These go first, because another node that does the same needs this training's record to recognise them.
        """
        index = self._index()
        latest = {entry.key: entry for entry in index}
        own = latest.pop(training, None)
        earlier = []
        if own is not None and own.chain != NONE:
            earlier = [entry.key for entry in latest.values() if entry.chain == own.chain and entry.time < own.time]
        course = self._course(training) if earlier else None
        for key in (*earlier, training):
            on_progress()
            if key == training or (course is not None and self._course(key) == course):
                self._delete([str(entry) for entry in index if entry.key == key])
                self._delete(self._storage.names(key))

    def _index(self) -> list[_Entry]:
        """Return its entries, the oldest first."""
        rows = (name.removeprefix(f"{INDEX}/").split(".") for name in self._storage.names(INDEX))
        return sorted((_Entry(*row) for row in rows if len(row) == len(_Entry._fields)), key=lambda entry: entry.time)

    def _course(self, training: str) -> object:
        """Return `course_of` the record of rank 0. None: it is not known."""
        for name in self._storage.names(training):
            if re.search(r"/0/\w+\.json$", name):
                with suppress(Refused, OSError, KeyError, ValueError):
                    return course_of(json.loads(Stored(self._storage, name).records().contents()[".json"])["identity"])
        return None

    def _mark(self, name: str) -> None:
        with suppress(FileExistsError):  # several nodes do this
            self._storage.put(name, b"")

    def _delete(self, names: list[str]) -> None:
        """Manifests go first, so that an interruption leaves none without its shard."""
        self._storage.delete([name for name in names if name.endswith(".json")])
        self._storage.delete([name for name in names if not name.endswith(".json")])

    def _look_up(self, shard: Label) -> Stored | None:
        for name in _manifests(self._storage.names(folder_of(shard))):
            with suppress(Refused, OSError):  # a later upload may have replaced it
                found = Stored(self._storage, name)
                if shards.is_same(found.label, shard):
                    return found
        return None

    def _read_all(self, names: list[str], on_progress: Callable[[], None]) -> Listing:
        """A manifest that cannot be read costs only its own shard."""
        problems = []

        def label_in(name: str) -> Label | None:
            on_progress()
            try:
                return Stored(self._storage, name).label
            except (Refused, OSError) as error:
                problems.append(f"{name}: {reason(error)}")
                return None

        with ThreadPoolExecutor(READERS) as pool:
            labels = list(filter(None, pool.map(label_in, _manifests(names))))
        return Listing(shards=labels, problem=min(problems, default=""))


def _manifests(names: list[str]) -> list[str]:
    return [name for name in names if name.endswith(".json")]
