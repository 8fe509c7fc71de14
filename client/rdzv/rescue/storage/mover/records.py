"""Collects the records that travel with this node's shards, and keeps those of its partners."""

from __future__ import annotations

import json
import threading
from collections import deque
from collections.abc import Iterable
from typing import NamedTuple

from rdzv.rescue.storage.mover_calls import RecordsLabel
from rdzv.rescue.storage.places.bundle import BYTES_MAX, DOUBTS, STEPS, Bundle
from rdzv.rescue.worker.check import records

ALL_COUNT_MAX = 256
KEPT_MAX = 6  # of one training: those of this node and of another one, from three rounds
CHECKED_STEPS = 2  # after a snapshot
DOUBTS_MAX = 256  # lines
PINNED_MAX = 3  # snapshots: the one that is sent, and two that the partner has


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
            return self._bundles[max(found, key=lambda label: label.round)] if found else {}

    def put(self, label: RecordsLabel, bundle: Bundle) -> None:
        with self._lock:
            kept = self._bundles
            kept.pop(label, None)
            kept[label] = bundle
            same = [other for other in kept if other.training == label.training]
            best = max(other.round for other in same)  # a node may take over from many
            for other in sorted(same, key=lambda other: other.round)[:-KEPT_MAX]:
                if other.round < best:
                    del kept[other]
            while len(kept) > ALL_COUNT_MAX or sum(map(_size_of, kept.values())) > BYTES_MAX:
                del kept[next(iter(kept))]

    def forget(self, training: str) -> None:
        with self._lock:
            self._bundles = {label: bundle for label, bundle in self._bundles.items() if label.training != training}


def _size_of(bundle: Bundle) -> int:
    return sum(map(len, bundle.values()))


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
        self._doubts: deque[bytes] = deque(maxlen=DOUBTS_MAX)

    def add_doubt(self, line: bytes) -> None:
        with self._lock:
            self._doubts.append(line)

    def pin(self, step: int) -> None:
        """Keep the records with which a resume from this step is checked. The workers soon overwrite them."""
        with self._lock:
            if step not in self._pinned:
                self._pinned.append(step)

    @property
    def has_pinned_records(self) -> bool:
        """Whether the last `collect` has found the workers past the steps that check the pinned snapshots."""
        pinned = self._pinned.copy()
        return bool(pinned) and self.has_finished(max(pinned) + CHECKED_STEPS)

    def has_finished(self, step: int) -> bool:
        with self._lock:
            return any(later > step for _, later in self._steps)

    def collect(self, fds: Iterable[int]) -> Bundle:
        """Return the present records in these files of the workers, with the pinned ones."""
        with self._lock:
            return self._collect(fds)

    def _collect(self, fds: Iterable[int]) -> Bundle:
        bundle = {}
        needed = {step + later for step in self._pinned for later in range(1, CHECKED_STEPS + 1)}
        self._steps = {(rank, step): text for (rank, step), text in self._steps.items() if step in needed}
        self._parsed = {texts: self._parse(texts) for fd in fds for texts in records.texts_in(fd, self._stem)}
        for found in filter(None, self._parsed.values()):
            self._steps[found.rank, found.step] = found.as_json
        for rank in self._ranks:
            own = [text for (owner, _), text in sorted(self._steps.items()) if owner == rank]
            if own:
                bundle[STEPS.format(rank=rank)] = b"[%s]" % b",".join(own)
        if self._doubts:
            bundle[DOUBTS] = b"".join(self._doubts)
        return bundle

    def _parse(self, texts: records.Texts) -> _Step | None:
        """Return None for a record of another training or round."""
        if texts in self._parsed:
            return self._parsed[texts]
        record = records.parse(texts)
        if record is None or record.training != self._stem or self._round_uid not in record.rounds[:1]:
            return None
        return _Step(record.rank, record.step, json.dumps(vars(record)).encode())
