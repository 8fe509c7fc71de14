"""Carry out the decisions of core/retention.py, in any place. All calls block, and raise OSError or Refused."""

from __future__ import annotations

import shlex
import shutil
from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple

from rdzv.compat.swallowed import suppress
from rdzv.rescue.storage.core import entries, retention
from rdzv.rescue.storage.core.label import Name
from rdzv.rescue.storage.core.retention import Changes, JobEnd
from rdzv.rescue.storage.places import disk, generations
from rdzv.rescue.storage.places.disk import Disk
from rdzv.rescue.storage.places.folder import Folder
from rdzv.rescue.storage.places.place import Lasting, Place
from rdzv.state.errors import Refused
from rendezvousd.common.text import one_line, size_text


class Swept(NamedTuple):
    finished: list[str]  # the job's own trainings, which the caller removes now, or after the command of `--wrap`
    lines: list[str]
    left_bytes: int  # of other jobs


def after_write(
    place: Place,
    training: str,
    name: Name,
    *,
    is_complete: bool,
    whole: Collection[Name] = (),
    keeps_spare: bool = True,
) -> None:
    """Call this when the write of a snapshot has ended on all ranks. `whole`: see `Place.entries`."""
    found = place.entries(training, [name, *whole]) if is_complete else []
    _apply(place, training, retention.after_write(found, name, is_complete=is_complete, keeps_spare=keeps_spare))


def set_aside(place: Place, training: str, *, is_final: bool = False) -> None:
    _apply(place, training, retention.set_aside(place.entries(training), is_final=is_final))


def set_aside_on_disk(training: str, seen: int) -> Path | None:
    """The same in the folder, whose record of generations also voids the snapshots that other nodes still have.

    Return the training that has the snapshots now. None: there were none. `seen`: see `Generations`.
    """
    generations.change(training, lambda recorded: recorded.after_drop(seen))
    folder = Folder(Path(training))
    aside = disk.aside_of(folder)
    moved = [entry.name.step for entry in Disk().entries(training) if entry.shards]
    set_aside(Disk(), training)
    found = Disk().entries(str(aside.stem))
    _apply(Disk(), str(aside.stem), retention.among_aside(found))
    kept = entries.furthest(found)
    if moved and (kept is None or max(moved) >= kept.name.step):
        with suppress(OSError):
            shutil.copyfile(folder.file(".json"), aside.file(".json"))
    return aside.stem if moved else None


def take_back(place: Place, training: str) -> None:
    _apply(place, training, retention.take_back(place.entries(training)))


def sweep(place: Lasting, end: JobEnd) -> Swept:
    """Remove the trainings of other jobs that are useless after this one."""
    decided = retention.at_end(end, place.trainings(end))
    lines = []
    for training, why in decided.useless:
        with suppress(OSError, Refused):
            place.remove(training.key)
            if training.size:
                lines.append(f"the rescue {place.path_of(training.key)} ({size_text(training.size)}) is removed: {why}")
    for training in decided.old:
        path = place.path_of(training.key)
        unused = f"the rescue {path} ({size_text(training.size)}) has not been used for {retention.KEPT_DAYS} days"
        lines.append(f"{unused}; to remove it: rdzvctl rescues remove {shlex.quote(path)}")
    return Swept(decided.finished, list(map(one_line, lines)), decided.left_bytes)


def _apply(place: Place, training: str, changes: Changes) -> None:
    try:
        place.mark(training, changes.marked, changes.state)
    finally:  # a full disk may refuse a mark
        place.delete(training, changes.deleted)
