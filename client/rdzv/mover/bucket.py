"""The snapshots in a bucket. No file is renamed, changed or written twice.

trainings/KEY.JOB.LINEAGE.CHAIN.TIME  has the path of a training, so that a later job finds it
KEY/SNAPSHOT/RANK/TOKEN.shard         the body of a shard, and then the records of its ranks
KEY/SNAPSHOT/RANK/TOKEN.json          its manifest, which is written last
KEY/SNAPSHOT/dropped-JOB              this job has set the snapshot aside. A later one may try it again

A shard counts only with its manifest. Each has its own, because launchers that leave write without any agreement.
"""

from __future__ import annotations

import os
import re
import secrets
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property
from itertools import chain

from msgspec import DecodeError, Struct, json

from rdzv.mover import shards
from rdzv.mover.records import Bundle
from rdzv.mover.shards import Shard
from rdzv.mover.storage import PART_BYTES, Storage, open_storage
from rdzv.mover.wire import Chunk, checksum_of
from rdzv.rescue.stores.slots.files import is_replaced_by
from rdzv.rescue.stores.slots.label import HEAD, Label, Name
from rdzv.rescue.stores.slots.mover_calls import CHUNK_BYTES, StoredTraining, key_of
from rdzv.state.errors import Refused

VERSION = 1
INDEX = "trainings"
READERS = 16  # of manifests
# A job writes its records at this path, so it must be in a folder of rescues.
_STEM = re.compile(r"/([^\0]*/)?[^/\0]*\.(rescue|rehearsal)(-\d+)?(/[\w-]+\.aside)*/[\w-]+")


class Manifest(Struct, frozen=True, kw_only=True):
    version: int
    shard: Label
    checksums: list[int]  # of the chunks of the body
    records: dict[str, list[int]]  # see `Bundle.index`
    record_chunks: list[int]  # the lengths of the chunks after the body


class Stored:
    """A shard in a bucket."""

    def __init__(self, storage: Storage, manifest_name: str) -> None:
        """Raises Refused and OSError, and DecodeError for a manifest that is cut short or damaged."""
        self._storage = storage
        self._name = manifest_name.removesuffix(".json") + ".shard"
        self._manifest = json.decode(storage.get(manifest_name), type=Manifest)
        self.label = self._manifest.shard
        if self._manifest.version != VERSION:
            raise Refused(
                f"it has version {self._manifest.version} of the format, and this rendezvousd reads {VERSION}"
            )
        try:
            shards.require_valid(self.label)
        except Refused as why:
            raise DecodeError(str(why)) from None
        has_all = len(self._manifest.checksums) == len(shards.chunks_in(self.label))
        if not has_all or not manifest_name.startswith(f"{_folder_of(self.label)}/"):
            raise DecodeError("it is the manifest of another shard")

    def read(self, chunks: range) -> Iterator[tuple[Chunk, int]]:
        at_once = PART_BYTES // CHUNK_BYTES
        for first in chunks[::at_once]:
            end = min(min(first + at_once, chunks.stop) * CHUNK_BYTES, self.label.end - HEAD)
            data = memoryview(self._storage.get(self._name, range(first * CHUNK_BYTES, end)))
            for number in range(first, min(first + at_once, chunks.stop)):
                yield data[(number - first) * CHUNK_BYTES :][:CHUNK_BYTES], self._manifest.checksums[number]

    def records(self) -> Bundle:
        """Raises Refused and OSError."""
        begin = self.label.end - HEAD
        lengths = self._manifest.record_chunks
        rest = memoryview(self._storage.get(self._name, range(begin, begin + sum(lengths))))
        bundle = Bundle(self._manifest.records)
        for length in lengths:
            bundle.chunks[checksum_of(rest[:length])] = bytes(rest[:length])
            rest = rest[length:]
        if bundle.chunks.keys() != set(bundle.checksums()):
            raise Refused("a checksum of its records is wrong")
        return bundle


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
        fields = key_of(os.fsdecode(training.stem)), training.job, training.lineage or "none", training.chain or "none"
        name = f"{INDEX}/{'.'.join(fields)}"
        if not any(other.startswith(f"{name}.") for other in self._storage.names(INDEX)):
            self._storage.put(f"{name}.{time.time_ns()}", training.stem)

    def trainings(self, continued: str) -> list[StoredTraining]:
        """Return the trainings of all jobs that have this lineage or chain, or a training with this key.

        The newest is the last. Runs are further apart than the clocks of their hosts.
        """
        rows = {name: name.removeprefix(f"{INDEX}/").split(".") for name in self._storage.names(INDEX)}
        rows = {name: fields for name, fields in rows.items() if len(fields) == 5}
        jobs = {job for key, job, lineage, of_chain, _ in rows.values() if continued in (key, lineage, of_chain)}
        found = []
        for name, (key, job, lineage, of_chain, _) in sorted(rows.items(), key=lambda row: row[0].rpartition(".")[2]):
            if job in jobs:
                stem = self._storage.get(name)
                if _STEM.fullmatch(os.fsdecode(stem)) and key_of(os.fsdecode(stem)) == key:
                    found.append(StoredTraining(stem=stem, job=job, lineage=lineage, chain=of_chain))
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
            name = f"{_folder_of(shard.label)}/{secrets.token_hex(4)}"
            self._storage.put(f"{name}.shard", chain(body(), records.chunks.values()))
            lengths = list(map(len, records.chunks.values()))
            manifest = Manifest(
                version=VERSION, shard=shard.label, checksums=checksums, records=records.index, record_chunks=lengths
            )
            on_progress()
            self._storage.put(f"{name}.json", json.encode(manifest))

    def labels(self, training: str, job: str, on_progress: Callable[[], None]) -> list[Label]:
        def label_in(name: str) -> Label | None:
            on_progress()
            stored = self._read(name)
            return None if stored is None else stored.label

        names = self._storage.names(training)
        dropped = {name.split("/")[1] for name in names if name.endswith(f"/dropped-{job}")}
        manifests = [name for name in names if name.endswith(".json") and name.split("/")[1] not in dropped]
        with ThreadPoolExecutor(READERS) as pool:
            return list(filter(None, pool.map(label_in, manifests)))

    def open(self, shard: Label) -> Stored:
        """A resume at another size reads many ranges of a shard, and all must come from one file."""
        found = self._opened.get(_folder_of(shard)) or self._look_up(shard)
        if found is None:
            raise Refused(f"it does not have the shard of rank {shard.ranks[0]}")
        same = {folder: other for folder, other in self._opened.items() if other.label.name == shard.name}
        self._opened = {**same, _folder_of(shard): found}
        return found

    def drop(self, training: str, job: str, on_progress: Callable[[], None]) -> None:
        names = self._storage.names(training)
        for mark in {f"{training}/{name.split('/')[1]}/dropped-{job}" for name in names}.difference(names):
            on_progress()
            self._storage.put(mark, b"")

    def remove_before(self, training: str, name: Name) -> None:
        self._delete([path for path in self._storage.names(training) if is_replaced_by(path.split("/")[1], name)])

    def discard(self, training: str, name: Name) -> None:
        self._delete(self._storage.names(f"{training}/{name}"))

    def remove(self, training: str) -> None:
        self._delete([name for name in self._storage.names(INDEX) if name.startswith(f"{INDEX}/{training}.")])
        self._delete(self._storage.names(training))

    def _delete(self, names: list[str]) -> None:
        """Manifests go first, so that an interruption leaves none without its shard."""
        self._storage.delete([name for name in names if name.endswith(".json")])
        self._storage.delete([name for name in names if not name.endswith(".json")])

    def _manifests(self, folder: str) -> list[str]:
        return [name for name in self._storage.names(folder) if name.endswith(".json")]

    def _look_up(self, shard: Label) -> Stored | None:
        found = filter(None, map(self._read, self._manifests(_folder_of(shard))))
        return next((stored for stored in found if shards.is_same(stored.label, shard)), None)

    def _read(self, name: str) -> Stored | None:
        try:
            return Stored(self._storage, name)
        except (DecodeError, ValueError):
            return None


def _folder_of(shard: Label) -> str:
    return f"{shard.training}/{shard.name}/{shard.ranks[0]}"
