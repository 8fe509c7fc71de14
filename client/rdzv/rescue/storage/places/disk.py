"""A folder as a place. A training is named by its stem.

NAME.aside/NAME is a whole training. It takes the place of NAME once it is in the job's list of trainings, so a rescue
is taken back without moving a file. That of a rescue point is the script's own file; see `Folder.drop`.
"""

from __future__ import annotations

import shutil
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from rdzv.compat.swallowed import suppress
from rdzv.rescue.storage.core import entries, retention
from rdzv.rescue.storage.core.entries import Entry, Life, State, Training
from rdzv.rescue.storage.core.label import Name
from rdzv.rescue.storage.core.owner import Owner, course_of
from rdzv.rescue.storage.places import claims, generations
from rdzv.rescue.storage.places.files import Files
from rdzv.rescue.storage.places.folder import Damaged, Folder, stems_in
from rdzv.rescue.storage.places.place import names_in, status_of
from rdzv.rescue.worker.job import ASIDE


@dataclass(frozen=True, order=True)
class KeptStep:
    step: int
    written_ns: int  # by the clock of the file server


class Disk:
    """The `Lasting` place of all folders that this host sees."""

    def entries(self, training: str, whole: Collection[Name] = (), names: list[str] | None = None) -> list[Entry]:
        """`names`: see `generations.read`."""
        is_local = bool(Folder(Path(training)).read().get("is_local"))
        dropped = generations.read(training, names).dropped
        found = Files(training, is_local=is_local).entries(whole)
        return [entry if entry.name.generation > dropped else replace(entry, state=State.VOID) for entry in found]

    def mark(self, training: str, names: Collection[Name], state: State) -> None:
        files = Files(training)
        for name in names:
            if state is State.SPARE:
                files.mark_spare(name)
            elif state is not State.IN_USE:
                files.move(name, Files(str(aside_of(Folder(Path(training))).stem)))

    def delete(self, training: str, names: Collection[Name]) -> None:
        for name in names:
            Files(training).discard(name)

    def trainings(self, end: retention.JobEnd) -> list[Training]:
        """Another node may name any path, so only a record of ours proves that the files there are rescues.

        The job's claims must just have been renewed, because their time stands for the clock of the file server.
        """
        own = [Folder(Path(stem)) for stem in (*end.used, *end.listed)]
        found = []
        for place in dict.fromkeys(folder.stem.parent for folder in own if folder.read()):
            with suppress(OSError):
                statuses = (status_of(folder.file(".job")) for folder in own if folder.stem.parent == place)
                now = max((status.st_mtime for status in statuses if status is not None), default=0.0)
                for stem in stems_in(place):
                    with suppress(OSError, Damaged):
                        found += described(Folder(stem), now)
        return found

    def remove(self, training: str) -> None:
        Folder(Path(training)).remove()

    def path_of(self, training: str) -> str:
        return training


def aside_of(folder: Folder) -> Folder:
    return Folder(folder.file(ASIDE) / folder.stem.name)


def step_in(folder: Folder) -> KeptStep | None:
    """Return the step that a later job would get from these files. None: there is none. Raises OSError."""
    found = []
    wrote = folder.load_last_rescue()
    if isinstance(wrote.get("step"), int):
        found.append(KeptStep(wrote["step"], wrote["written_ns"]))
    best = entries.best(Disk().entries(str(folder.stem)))
    if best is not None and (status := status_of(Files(str(folder.stem)).of(best.shards[0]))) is not None:
        found.append(KeptStep(best.name.step, status.st_mtime_ns))
    return max(found, default=None)


def step_of(folder: Folder) -> int | None:
    """The same without its time."""
    found = step_in(folder)
    return None if found is None else found.step


def furthest_step(folder: Folder) -> int | None:
    """Return the greatest step of a training, also if it is set aside. Raises OSError."""
    return step_of(aside_of(folder) if has_further_aside(folder) else folder)


def has_further_aside(folder: Folder) -> bool:
    """Raises OSError."""
    return retention.is_further(step_of(aside_of(folder)), step_of(folder))


def move_rescue_aside(folder: Folder) -> Path | None:
    """Take a survivor's file out of use, after the snapshots. Each node tries this, and one succeeds.

    Return where it is now. None: there was none, or a later step is set aside already. Raises OSError.
    """
    wrote = folder.last_rescue()
    moved = folder.drop()
    aside = aside_of(folder)
    if moved is not None and "identity" in folder.read():
        if retention.is_further(step_of(aside), wrote.get("step") or 0):
            moved.unlink()
            return None
        aside.stem.parent.mkdir(exist_ok=True)
        moved = moved.replace(aside.file(".pt"))
        aside.put(".wrote", wrote | {"path": str(moved)})
        aside.put(".json", folder.read())
    if (record := aside.read()) and record == folder.read():
        _move_side_files(folder, aside)
    return moved


def leave_aside(folder: Folder) -> None:
    """Let no round recognise a training again, after its steps were moved aside. Raises OSError.

    The record gets no round and no token, so no late errand of a worker replaces it.
    """
    if (record := folder.read()) and not record.get("is_aside"):
        rounds, _ = record.get("revision", (0, 0))
        folder.put(".json", record | {"is_aside": True, "revision": [rounds + 1, 0], "round": "", "token": ""})


def is_left_aside(stem: Path, record: Mapping[str, Any]) -> bool:
    """Return whether this record has the mark of `leave_aside`. A person may still name the copy in NAME.aside."""
    return bool(record.get("is_aside")) and stem.parent.suffix != ASIDE


def _move_side_files(folder: Folder, aside: Folder) -> None:
    """A resume needs these too, and the training that begins again would overwrite them."""
    beginnings = tuple(folder.stem.name + ending for ending in (".draws-", ".doubts", ".end", ".best"))
    for name in names_in(folder.stem.parent):
        if name.startswith(beginnings):
            with suppress(FileNotFoundError):
                folder.stem.with_name(name).replace(aside.stem.with_name(name))
    with suppress(FileNotFoundError):
        shutil.copyfile(folder.file(".batch"), aside.file(".batch"))


def described(folder: Folder, now: float) -> list[Training]:
    """Return the training, if it has a record. Raises OSError and Damaged."""
    record = folder.load()
    if not record:
        return []
    training = Training(
        key=str(folder.stem),
        owner=Owner.of(record),
        course=course_of(record),
        has_ended=bool(record.get("has_ended")),
        step=step_of(folder),
        furthest=furthest_step(folder),
        size=folder.state_bytes(),
        life=Life.UNKNOWN,
        has_checkpoint=status_of(folder.file(".before")) is not None,
    )
    claim = claims.claim_of(folder)
    if claim is None:
        return [training]
    idle_s = now - folder.file(".job").stat().st_mtime
    life = retention.life_of(has_left=claim.has_left, idle_s=idle_s)
    return [replace(training, owner=replace(training.owner, command=claim.command), life=life, idle_s=idle_s)]
