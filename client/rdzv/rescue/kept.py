"""Which step the files of a training have, and how its rescue is set aside. It needs no torch, and all calls block.

NAME.aside/NAME is a whole training. It takes the place of NAME once it is in the job's list of trainings, so a rescue
is taken back without moving a file. That of a rescue point is the script's own file; see `Folder.drop`.
"""

from __future__ import annotations

import glob
import shutil
from dataclasses import dataclass
from pathlib import Path

from rdzv.compat.swallowed import suppress
from rdzv.rescue.catalogue.core import choice
from rdzv.rescue.catalogue.places import generations
from rdzv.rescue.catalogue.places.files import Files
from rdzv.rescue.catalogue.places.folder import Folder, stamp_of
from rdzv.rescue.job import ASIDE


@dataclass(frozen=True, order=True)
class KeptStep:
    step: int
    written_ns: int  # by the clock of the file server


def step_in(folder: Folder) -> KeptStep | None:
    """Return the step that a later job would get from these files. None: there is none, or it is not known."""
    found = []
    wrote = folder.last_rescue()
    if isinstance(wrote.get("step"), int):
        found.append(KeptStep(wrote["step"], wrote["written_ns"]))
    with suppress(OSError):
        files = Files(str(folder.stem))
        labels = generations.read(files.training).kept(files.labels())
        newest = choice.newest_complete(labels)
        if folder.read().get("is_local"):  # the other shards are on other disks
            newest = max(labels, key=lambda label: label.name, default=None)
        if newest is not None and (stamp := stamp_of(files.of(newest))) is not None:
            found.append(KeptStep(newest.name.step, stamp[0]))
    return max(found, default=None)


def aside_of(folder: Folder) -> Folder:
    return Folder(folder.file(ASIDE) / folder.stem.name)


def furthest_step(folder: Folder) -> int | None:
    """Return the greatest step of a training, also if it is set aside."""
    steps = [found.step for found in map(step_in, (folder, aside_of(folder))) if found is not None]
    return max(steps, default=None)


def has_further_aside(folder: Folder) -> bool:
    aside = step_in(aside_of(folder))
    present = step_in(folder)
    return aside is not None and (present is None or aside.step > present.step)


def set_aside(folder: Folder) -> Path | None:
    """Take a training's rescue out of use, after its snapshots. Each node tries this, and one succeeds.

    Return where the rescue is now. None: there was none, or a later step is set aside already. Raises OSError.
    """
    wrote = folder.last_rescue()
    moved = folder.drop()
    aside = aside_of(folder)
    if moved is not None and "identity" in folder.read():
        earlier = step_in(aside)
        if earlier is not None and earlier.step > (wrote.get("step") or 0):
            moved.unlink()
            return None
        aside.stem.parent.mkdir(exist_ok=True)
        moved = moved.replace(aside.file(".pt"))
        aside.put(".wrote", wrote | {"path": str(moved)})
        aside.put(".json", folder.read())
    if (record := aside.read()) and record == folder.read():
        _move_side_files(folder, aside)
    return moved


def _move_side_files(folder: Folder, aside: Folder) -> None:
    """A resume needs these too, and the training that begins again would overwrite them."""
    draws = folder.stem.parent.glob(f"{glob.escape(folder.stem.name)}.draws-*")
    for path in (*draws, folder.file(".doubts"), folder.file(".end")):
        with suppress(FileNotFoundError):
            path.replace(aside.stem.with_name(path.name))
    with suppress(FileNotFoundError):
        shutil.copyfile(folder.file(".batch"), aside.file(".batch"))
