"""The snapshots in a bucket. No file is renamed, changed or written twice.

KEY/SNAPSHOT/RANK/TOKEN.shard  the body of a shard, and then the records of its ranks
KEY/SNAPSHOT/RANK/TOKEN.json   its manifest, which is written last
KEY/SNAPSHOT/RANK/steps-RANK   the records of the next steps, if they have ended only after the upload

A shard counts only with its manifest. Each has its own, because launchers that leave write without any agreement.
"""

from __future__ import annotations

import json
import re
import secrets
import threading
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import cached_property
from itertools import chain
from typing import Any

from rdzv.compat.swallowed import suppress
from rdzv.rescue.storage.core.entries import Entry, Life, State, Training, best, entries_of, furthest
from rdzv.rescue.storage.core.label import Label, Name
from rdzv.rescue.storage.core.owner import Owner, course_of
from rdzv.rescue.storage.core.retention import JobEnd
from rdzv.rescue.storage.places import marks, shards, stored
from rdzv.rescue.storage.places.bucket_index import NONE, Index, Row, sign_of_life
from rdzv.rescue.storage.places.bundle import Bundle
from rdzv.rescue.storage.places.place import may_pass
from rdzv.rescue.storage.places.shards import Shard
from rdzv.rescue.storage.places.storage import Storage, open_storage
from rdzv.rescue.storage.places.stored import Manifest, Stored, folder_of
from rdzv.rescue.storage.places.transfers import Window, retried
from rdzv.state.errors import Refused, reason

READERS = 16  # of manifests
STEPS_BYTES_MAX = 1 << 20


class Bucket:
    """A `Lasting` place. A training is named by its key. Any thread may call."""

    def __init__(self, place: str) -> None:
        self._place = place
        self._window = Window()
        self._uploading: dict[int, threading.Lock] = {}  # by rank, so that two callers do not upload the same shard
        self._opened: dict[str, Stored] = {}  # of the last snapshot that was read
        self._sign = ""  # the last sign of life that this process has written
        self.job = ""  # the uid in its marks
        self.uploaded = 0  # chunks
        self.answered = 0  # replies

    @cached_property
    def _storage(self) -> Storage:
        return open_storage(self._place, self._note_reply)

    def _note_reply(self) -> None:
        self.answered += 1

    def index(self) -> Index:
        return Index(self._storage)

    def show_life(self, training: str) -> None:
        """Replace the job's sign of life. The new one comes first, because a bucket may refuse deletes."""
        old = self._sign
        new = sign_of_life(training, self.job)
        self._storage.put(new, b"")
        self._sign = new
        if old:
            self._storage.delete([old])

    def write(self, shard: Shard, records: Bundle, on_progress: Callable[[], None]) -> None:
        """Upload a shard, unless the bucket has it."""
        checksums: list[int] = []

        def body() -> Iterator[bytes]:
            for chunk, checksum in shard.read(shards.chunks_in(shard.label)):
                on_progress()
                self.uploaded += 1
                checksums.append(checksum)
                yield bytes(chunk)

        with self._uploading.setdefault(shard.label.ranks[0], threading.Lock()):
            on_progress()
            if self._look_up(shard.label) is not None:
                return
            name = f"{folder_of(shard.label)}/{secrets.token_hex(4)}"
            index = {ending: [shards.checksum_of(content)] for ending, content in records.items()}
            lengths = list(map(len, records.values()))
            with self._window.share(shard.label.end + sum(lengths)) as parts:
                self._storage.put(f"{name}.shard", chain(body(), records.values()), parts)
            manifest = Manifest(shard=shard.label, checksums=checksums, records=index, record_chunks=lengths)
            on_progress()
            retried(lambda: self._storage.put(f"{name}.json", stored.encode(manifest)))

    def add_steps(self, shard: Label, steps: Mapping[str, bytes]) -> None:
        """Add the records of later steps to a shard, unless it has been removed."""
        present = self._storage.names(folder_of(shard))
        for ending, content in steps.items() if _manifests(present) else ():
            name = f"{folder_of(shard)}/{ending[1:]}"
            if name not in present:
                self._storage.put(name, content)

    def records(self, shard: Label) -> dict[str, bytes]:
        """Return those that are stored with a shard, by their endings."""
        found = self.open(shard).records()
        for name in self._storage.names(folder_of(shard)):
            if later := re.search(r"/(steps-\d+)$", name):
                found[f".{later[1]}"] = self._storage.get(name, range(STEPS_BYTES_MAX))
        return found

    def open(self, shard: Label) -> Stored:
        """A resume at another size reads many ranges of a shard, and all must come from one file."""
        found = self._opened.get(folder_of(shard)) or self._look_up(shard)
        if found is None:
            raise Refused(f"it does not have the shard of rank {shard.ranks[0]}")
        same = {folder: other for folder, other in self._opened.items() if other.label.name == shard.name}
        self._opened = {**same, folder_of(shard): found}
        return found

    def has_whole(self, shard: Label) -> bool:
        """See `Files.has_whole`."""
        files = self._storage.names(f"{shard.training}/{shard.name}")
        count = sum(file.endswith(".json") for file in files)
        return count * len(shard.ranks) >= shard.world_size and self._read(shard.name, files).is_whole

    def entries(self, training: str, whole: Collection[Name] = ()) -> list[Entry]:
        files = self._storage.names(training)
        by_snapshot = defaultdict(list)
        for file in files:
            by_snapshot[marks.snapshot_of(file)].append(file)
        found = []
        for text, state in marks.states(files, self.job).items():
            if (name := Name.parse(text)) is not None:
                entry = Entry(name=name, is_whole=True) if name in whole else self._read(name, by_snapshot[text])
                found.append(replace(entry, state=state))
        return found

    def mark(self, training: str, names: Collection[Name], state: State) -> None:
        """A bucket always has room, so a spare needs no mark."""
        for name in () if state is State.SPARE else names:
            with suppress(FileExistsError):  # several nodes do this
                self._storage.put(f"{training}/{name}/{marks.mark_of(state, self.job)}", b"")
            self.answered += 1

    def delete(self, training: str, names: Collection[Name]) -> None:
        for name in names:
            self._delete(self._storage.names(f"{training}/{name}"))

    def trainings(self, end: JobEnd) -> list[Training]:
        """Only the runs of the job's command are read, because many jobs may share a bucket."""
        index = self.index()
        found = []
        for row in {row.key: row for row in index.rows if row.key != NONE}.values():
            is_over = index.is_over(row)
            if row.key in (*end.used, *end.listed) or (is_over and row.chain == end.seeker.owner.chain):
                with suppress(Refused, OSError, ValueError):
                    found.append(self._described(row, Life.OVER if is_over else Life.UNKNOWN))
        return found

    def remove(self, training: str) -> None:
        self.index().remove(training)
        self._delete(self._storage.names(training))

    def path_of(self, training: str) -> str:
        return f"{self._place}/{training}"

    def _described(self, row: Row, life: Life) -> Training:
        entries = self.entries(row.key)
        shards = [shard for entry in entries for shard in entry.shards]
        record: dict[str, Any] = {}
        if of_rank_0 := [shard for shard in shards if 0 in shard.ranks]:
            record = json.loads(self.records(max(of_rank_0, key=lambda shard: shard.name)).get(".json", b"{}"))
        if not isinstance(record, dict) or course_of(record) is None:
            raise Refused("its record is not known")
        in_use = best(entries)
        of_all = furthest(entries)
        return Training(
            key=row.key,
            owner=replace(Owner.of(record), job=row.job),
            course=course_of(record),
            has_ended=bool(record.get("has_ended")),
            step=None if in_use is None else in_use.name.step,
            furthest=None if of_all is None else of_all.name.step,
            size=sum(shard.end for shard in shards),
            life=life,
        )

    def _delete(self, names: list[str]) -> None:
        """Manifests go first, so that an interruption leaves none without its shard."""
        self._storage.delete([name for name in names if name.endswith(".json")])
        self._storage.delete([name for name in names if not name.endswith(".json")])
        self.answered += 1

    def _look_up(self, shard: Label) -> Stored | None:
        opened = map(self._stored, _manifests(self._storage.names(folder_of(shard))))
        return next(
            (found for found in opened if isinstance(found, Stored) and shards.is_same(found.label, shard)), None
        )

    def _read(self, name: Name, files: list[str]) -> Entry:
        with ThreadPoolExecutor(READERS) as pool:
            read = [
                found if isinstance(found, str) else found.label for found in pool.map(self._stored, _manifests(files))
            ]
        entry = next(iter(entries_of(found for found in read if isinstance(found, Label))), Entry(name=name))
        return replace(entry, damage=tuple(found for found in read if isinstance(found, str)))

    def _stored(self, manifest: str) -> Stored | str:
        """Return a line for a manifest that is damaged or has gone. It costs only its own shard."""
        try:
            return Stored(self._storage, manifest, self._window)
        except (Refused, OSError) as error:
            if may_pass(error):
                raise
            return f"{manifest}: {reason(error)}"
        finally:
            self.answered += 1


def _manifests(names: list[str]) -> list[str]:
    return [name for name in names if name.endswith(".json")]
