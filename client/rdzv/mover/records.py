"""The small records of a training: its small files, and the records of steps with which a resume is checked.

They are cut into chunks that their checksums name, so only the end of a growing file is sent again.
"""

from __future__ import annotations

import json
import os
import threading
from collections import deque
from collections.abc import Container, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from rdzv.mover.wire import Connection, Damaged
from rdzv.rescue.catalogue.mover_calls import CHUNK_BYTES, RecordsLabel
from rdzv.rescue.catalogue.places import small_files
from rdzv.rescue.catalogue.places.bundle import ALL_BYTES_MAX, BYTES_MAX, Bundle
from rdzv.rescue.catalogue.places.shards import checksum_of
from rdzv.rescue.check import records

ALL_COUNT_MAX = 256
KEPT_MAX = 6  # of one training: those of this node and of another one, from three rounds
CHECKED_STEPS = 2  # after a snapshot
PINNED_MAX = 3  # snapshots: the one that is sent, and two that the partner has


def receive(bundle: Bundle, connection: Connection, checksums: Iterable[int]) -> None:
    """Add these chunks from a peer. Raises OSError."""
    if sum(map(len, bundle.index.values())) > 2 * BYTES_MAX // CHUNK_BYTES:
        raise Damaged("the records are too large")
    for checksum in checksums:
        bundle.chunks[checksum] = connection.receive_bytes()
        if checksum_of(bundle.chunks[checksum]) != checksum:
            raise Damaged("a chunk of the records is another one")


class Bundles:
    """The bundles of this node and of those whose partner it is or was. Any thread may call."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._bundles: dict[RecordsLabel, Bundle] = {}  # the oldest first

    def labels(self) -> list[RecordsLabel]:
        with self._lock:
            return list(self._bundles)

    def get(self, label: RecordsLabel) -> Bundle | None:
        with self._lock:
            return self._bundles.get(label)

    def best(self, training: str, rank: int) -> Bundle:
        """Return the newest records of the node of a rank. Empty: there are none."""
        with self._lock:
            found = [label for label in self._bundles if label.training == training and rank in label.ranks]
            return self._bundles[max(found, key=lambda label: label.worth)] if found else Bundle()

    def put(self, label: RecordsLabel, bundle: Bundle) -> None:
        with self._lock:
            kept = self._bundles
            kept.pop(label, None)
            kept[label] = bundle
            same = [other for other in kept if other.training == label.training]
            if len(same) > KEPT_MAX:
                del kept[min(same, key=lambda other: other.worth)]
            while len(kept) > ALL_COUNT_MAX or sum(other.size for other in kept.values()) > ALL_BYTES_MAX:
                del kept[next(iter(kept))]

    def forget(self, training: str) -> None:
        with self._lock:
            self._bundles = {label: bundle for label, bundle in self._bundles.items() if label.training != training}


class _Step(NamedTuple):
    rank: int
    step: int
    as_json: bytes


class Collector:
    """Reads the records that this node's workers make of one training in one round. Any thread may call."""

    def __init__(self, stem: str, round_uid: str, ranks: range) -> None:
        self._stem = stem
        self._round_uid = round_uid
        self._ranks = ranks
        self._lock = threading.Lock()
        self._pinned: deque[int] = deque(maxlen=PINNED_MAX)
        self._steps: dict[tuple[int, int], bytes] = {}  # as JSON, by rank and step
        self._parsed: dict[records.Texts, _Step | None] = {}
        self._stamps: dict[str, object] = {}
        self._last = Bundle()

    def pin(self, step: int) -> None:
        """Keep the records with which a resume from this step is checked. The workers soon overwrite them."""
        with self._lock:
            if step not in self._pinned:
                self._pinned.append(step)

    @property
    def has_pinned_records(self) -> bool:
        """Whether the last `collect` has found the workers past the steps that check the pinned snapshots."""
        with self._lock:
            newest = max((step for _, step in self._steps), default=0)
            return bool(self._pinned) and newest > max(self._pinned) + CHECKED_STEPS

    def collect(self, fds: Iterable[int], *, with_files: bool, is_quick: bool) -> Bundle:
        """Return the present records. `fds`: the workers' files with the records of their steps.

        `is_quick`: large files stay as they were. They grow in each step, but only the next snapshot needs their end.
        """
        with self._lock:
            bundle = Bundle()
            self._add_steps(bundle, fds)
            if with_files:
                self._add_files(bundle, is_quick=is_quick)
            self._last = bundle
            return bundle

    def _add_steps(self, bundle: Bundle, fds: Iterable[int]) -> None:
        needed = {step + later for step in self._pinned for later in range(1, CHECKED_STEPS + 1)}
        self._steps = {(rank, step): text for (rank, step), text in self._steps.items() if step in needed}
        self._parsed = {texts: self._parse(texts) for fd in fds for texts in records.texts_in(fd, self._stem)}
        for found in filter(None, self._parsed.values()):
            self._steps[found.rank, found.step] = found.as_json
        for rank in self._ranks:
            own = [text for (owner, _), text in sorted(self._steps.items()) if owner == rank]
            if own:
                bundle.add(small_files.STEPS.format(rank=rank), b"[%s]" % b",".join(own))

    def _parse(self, texts: records.Texts) -> _Step | None:
        """Return None for a record of another training or round."""
        if texts in self._parsed:
            return self._parsed[texts]
        record = records.parse(texts)
        if record is None or record.training != self._stem or self._round_uid not in record.rounds[:1]:
            return None
        return _Step(record.rank, record.step, json.dumps(vars(record)).encode())

    def _add_files(self, bundle: Bundle, *, is_quick: bool) -> None:
        for ending, path in files_of(self._stem, self._ranks).items():
            with suppress(FileNotFoundError):
                status = path.stat()
                stamp = status.st_ino, status.st_mtime_ns, status.st_size
                is_large = status.st_size > CHUNK_BYTES or len(self._last.index.get(ending, ())) > 1
                may_stay = self._stamps.get(ending) == stamp or (is_quick and is_large)
                if bundle.size + status.st_size > BYTES_MAX:
                    bundle.is_partial = True
                elif may_stay and ending in self._last.index and not small_files.is_of_node(ending):
                    bundle.take(ending, self._last)
                else:
                    bundle.add(ending, path.read_bytes())
                    self._stamps[ending] = stamp
        self._keep_lost(bundle, is_quick=is_quick)
        self._stamps = {ending: stamp for ending, stamp in self._stamps.items() if ending in bundle.index}

    def _keep_lost(self, bundle: Bundle, *, is_quick: bool) -> None:
        """A disk may die before its host, and no resume finds a snapshot without the record of its training."""
        if is_quick or (".json" in self._last.index and ".json" not in bundle.index):
            for ending in self._last.index.keys() - bundle.index.keys():
                bundle.take(ending, self._last)


def files_of(stem: str, ranks: Container[int]) -> Mapping[str, Path]:
    """Return the small files of these ranks by their endings, after those of their node. Raises OSError."""
    folder, name = os.path.split(stem)
    endings = [entry.removeprefix(name) for entry in os.listdir(folder) if entry.startswith(name)]
    endings.sort(key=lambda ending: (not small_files.is_of_node(ending), ending))
    return {ending: Path(stem + ending) for ending in endings if small_files.is_needed_by(ending, ranks)}
