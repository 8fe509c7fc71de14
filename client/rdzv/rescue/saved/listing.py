"""Find and describe the trainings of a folder or a bucket, and remove one."""

from __future__ import annotations

import os
import time
import zipfile
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from rdzv.rescue.saved.assembly import NeedsScript
from rdzv.rescue.saved.shards import BucketShard, FileShard, SavedShard
from rdzv.rescue.storage.core import choice, retention
from rdzv.rescue.storage.core.entries import Entry, Life
from rdzv.rescue.storage.core.owner import WATCH_S
from rdzv.rescue.storage.places import bucket_index, claims, disk, nearby
from rdzv.rescue.storage.places.body import Body
from rdzv.rescue.storage.places.bucket import Bucket
from rdzv.rescue.storage.places.disk import Disk
from rdzv.rescue.storage.places.files import Files
from rdzv.rescue.storage.places.folder import Folder
from rdzv.rescue.worker.job import ASIDE
from rdzv.state.errors import Refused
from rendezvousd.common.text import listed


class Missing(Refused):
    """There is no such rescue or folder."""


class Rescue(Struct, frozen=True, kw_only=True):
    """A row of `rdzvctl rescues list`. None or an empty text is not known, as in older formats."""

    path: str  # the value of --rescue-from
    step: int | None = None
    age_s: float | None = None
    size_bytes: int = 0  # of all its steps
    is_whole: bool = False  # this place has all files of the step. Their checksums are not read
    is_training: bool = False
    run_id: str = ""
    command: str = ""


class OnDisk:
    def __init__(self, folder: Folder, names: list[str] | None = None) -> None:
        """`names`: those of its files. Without them, each description reads the whole folder."""
        self._folder = folder
        self._names = names
        self.path = str(folder.stem)

    def describe(self) -> Rescue:
        record = self._folder.read()
        found = Rescue(
            path=self.path,
            size_bytes=self._folder.state_bytes(self._names),
            is_training=self._is_training(),
            run_id=record.get("run_id", ""),
            command=record.get("command_line", ""),
        )
        steps = [*self._in_snapshot(found), *self._in_file(found)]
        return max(steps, key=lambda rescue: (rescue.is_whole, rescue.step or 0), default=found)

    def record(self) -> dict[str, Any]:
        """Return its `Index`. Empty: it is not known."""
        return self._folder.read() or _record_in(self)

    def file(self) -> Path | None:
        """Return the survivor's file, unless a whole snapshot is as far."""
        empty = Rescue(path=self.path)
        steps = [rescue.step or 0 for rescue in self._in_snapshot(empty) if rescue.is_whole]
        is_further = any((rescue.step or 0) > max(steps, default=-1) for rescue in self._in_file(empty))
        return self._written() if is_further else None

    def shards(self) -> list[SavedShard]:
        entry = _for_export(Disk().entries(self.path))
        return [FileShard(Files(self.path).of(label), label) for label in choice.different(entry.shards)]

    def is_in_use(self) -> bool:
        """A node that leaves writes the claim too, so this may wait until the others would have renewed it."""
        claim = claims.claim_of(self._folder)
        if claim is not None and claim.has_left and len(self._folder.read().get("launchers", ())) > 1:
            time.sleep(max(0.0, WATCH_S - _age_s(self._folder.file(".job"))))
        return self._is_training()

    def replaced_checkpoint(self) -> Path | None:
        """Return the script's own checkpoint that a rescue point has moved here."""
        path = self._folder.file(".before")
        return path if os.path.lexists(path) else None

    def remove(self) -> None:
        self._folder.remove()
        if self._folder.state_bytes():
            raise Refused("some of its files cannot be removed")

    def _is_training(self) -> bool:
        parent = self._folder.stem.parent
        if parent.suffix == ASIDE and OnDisk(Folder(parent.with_suffix("")))._is_training():
            return True
        claim = claims.claim_of(self._folder)
        if claim is None:
            return False
        return retention.life_of(has_left=claim.has_left, idle_s=_age_s(self._folder.file(".job"))) is Life.ALIVE

    def _in_snapshot(self, found: Rescue) -> Iterator[Rescue]:
        files = Files(self.path)
        entries = [self._without_short(entry) for entry in Disk().entries(self.path, names=self._names)]
        if (entry := _best(entries)) is None:
            return
        found = replace(found, step=entry.name.step, is_whole=_is_whole(entry))
        with suppress(FileNotFoundError, Refused):  # its job has just replaced it
            for label in entry.shards[:1]:
                found = replace(found, age_s=_age_s(files.of(label)))
                found = _with_manifest(found, FileShard(files.of(label), label).body)
        yield found

    def _without_short(self, entry: Entry) -> Entry:
        shards = []
        for label in entry.shards:
            with suppress(FileNotFoundError):
                if Files(self.path).of(label).stat().st_size >= label.end:
                    shards.append(label)
        return Entry(name=entry.name, shards=tuple(shards), state=entry.state)

    def _written(self) -> Path:
        return Path(self._folder.last_rescue().get("path") or self._folder.file(".pt"))

    def _in_file(self, found: Rescue) -> Iterator[Rescue]:
        path = self._written()
        if path.exists():
            is_whole = path != self._folder.file(".pt") or zipfile.is_zipfile(path)
            yield replace(found, step=self._folder.read(".wrote").get("step"), age_s=_age_s(path), is_whole=is_whole)


class InBucket:
    def __init__(self, bucket: Bucket, index: bucket_index.Index, key: str) -> None:
        self._bucket = bucket
        self._index = index
        self._key = key
        self.path = bucket.path_of(key)

    def describe(self) -> Rescue:
        entries = self._bucket.entries(self._key)
        size = sum(label.end for entry in entries for label in entry.shards)
        found = Rescue(path=self.path, size_bytes=size, is_training=self._is_training())
        if (entry := _best(entries)) is None:
            return found
        found = replace(found, step=entry.name.step, is_whole=_is_whole(entry))
        try:
            return _with_manifest(found, Body.of(self._bucket.open(entry.shards[0]))) if entry.shards else found
        except (FileNotFoundError, Refused):
            return replace(found, is_whole=False)

    def record(self) -> dict[str, Any]:
        return _record_in(self)

    def file(self) -> None:
        return None

    def shards(self) -> list[SavedShard]:
        entry = _for_export(self._bucket.entries(self._key))
        return [BucketShard(self._bucket.open(label)) for label in choice.different(entry.shards)]

    def is_in_use(self) -> bool:
        self._index = self._bucket.index()
        return self._is_training()

    def replaced_checkpoint(self) -> None:
        return None

    def remove(self) -> None:
        self._bucket.remove(self._key)

    def _is_training(self) -> bool:
        return retention.life_of(has_left=False, idle_s=time.time() - self._index.alive_at(self._key)) is Life.ALIVE


def trainings_in(place: str, on_cut: Callable[[str], object] = id) -> list[OnDisk | InBucket]:
    """Return the trainings of a bucket, or those that `nearby.Search` finds. Raises Missing.

    `on_cut` gets the reason if the search has left folders out.
    """
    place = place.rstrip("/") or "/"
    if "://" in place:
        return [*_in_bucket(place)]
    if nearby.is_training(Folder(Path(os.path.realpath(place)))):
        return [training_at(place)]
    search = nearby.Search(Path(place))
    if not search.trainings and not os.path.isdir(place):
        raise Missing("there is no such folder")
    if search.cuts:
        on_cut(listed(search.cuts, separator="; "))
    found = [OnDisk(folder, search.names_of(folder)) for folder in search.trainings]
    aside = filter(nearby.is_training, map(disk.aside_of, search.trainings))
    return [*found, *map(OnDisk, aside), *_in_bucket(os.path.abspath(place))]


def training_at(path: str) -> OnDisk | InBucket:
    """Return the training of a `--rescue-from`. Raises Missing."""
    path = path.rstrip("/")
    if "://" not in path:
        path = os.path.realpath(path)
        if nearby.is_training(Folder(Path(path))):
            return OnDisk(Folder(Path(path)))
    for training in _in_bucket(path.rpartition("/")[0]):
        if training.path == path:
            return training
    raise Missing("there is no such rescue; `rdzvctl rescues list` shows them")


def _in_bucket(place: str) -> list[InBucket]:
    """A mounted bucket has the index too."""
    if "://" not in place and not any(Path(place, bucket_index.FOLDER).glob("*.*.*.*.*")):
        return []
    bucket = Bucket(place)
    index = bucket.index()
    keys = {row.key for row in index.rows if row.time.isdecimal()} - {bucket_index.NONE, ""}
    return [InBucket(bucket, index, key) for key in sorted(keys)]


def _record_in(training: OnDisk | InBucket) -> dict[str, Any]:
    """Return the copy that a shard has."""
    with suppress(Refused, OSError):
        return training.shards()[0].body.index()
    return {}


def _is_whole(entry: Entry) -> bool:
    """For a job, a node's own disk is whole with the shards of that node."""
    return bool(entry.shards) and choice.is_complete(entry.shards)


def _best(entries: Collection[Entry]) -> Entry | None:
    """Return the snapshot that a job would take, or else the newest part of one."""
    in_use = {entry.name: entry for entry in entries if entry.is_in_use}
    whole = [name for name, entry in in_use.items() if _is_whole(entry)]
    return next(map(in_use.get, choice.best_first(whole or in_use)), None)


def _for_export(entries: Collection[Entry]) -> Entry:
    """An earlier step must not stand in for a damaged one without the user's knowledge."""
    best = _best(entries)
    if best is None:
        raise Refused("it has no saved step")
    for entry in entries:
        if entry.damage and entry.is_in_use and entry.name >= best.name and not _is_whole(entry):
            raise Refused(entry.damage[0])
    if not _is_whole(best):
        raise NeedsScript(f"step {best.name.step} lacks shards here, which other hosts may have")
    return best


def _with_manifest(found: Rescue, body: Body) -> Rescue:
    if (manifest := body.manifest) is None:
        return found
    age_s = max(0.0, time.time() - manifest.saved_at)
    return replace(found, age_s=age_s, run_id=manifest.run_id, command=manifest.command)


def _age_s(path: Path) -> float:
    return max(0.0, time.time() - path.stat().st_mtime)
