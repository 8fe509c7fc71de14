"""Give a resumed training its files if the script has made another output folder, such as one with the time.

A folder has moved if the same line of the script has made another one than before, or if the working directory is
another one. No variable of the script is changed.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from rdzv.rescue.storage.places.folder import HIDDEN
from rdzv.rescue.worker.files import copies
from rdzv.rescue.worker.process.written_files import Head, stamp_of
from rdzv.state.errors import Refused, reason

_OF_TOOLS = (HIDDEN, "__pycache__", "wandb", "mlruns")  # the ends of folders that belong to one process or run


class Move(NamedTuple):
    old: str
    new: str


def moves_between(saved: Head, present: Head) -> set[Move]:
    """Return the folders that have other names now. Pure."""
    made = ((old, present.folders.get(site, old)) for site, old in saved.folders.items())
    pairs = ((saved.working_directory, present.working_directory), *made)
    return {_without_common_end(old, new) for old, new in pairs if old != new}


def move_of(file: str, moves: Iterable[Move]) -> list[Move]:
    """Return the moves of the innermost folder around a file. With more than one, its new place is in doubt. Pure."""
    around = [move for move in moves if file.startswith(os.path.join(move.old, ""))]
    innermost = max((len(move.old) for move in around), default=0)
    return sorted(move for move in around if len(move.old) == innermost)


def targets_of(files: Collection[str], moves: Collection[Move]) -> dict[str, str]:
    """Return the new path of each file that has moved. Empty: none has, or the place of one is in doubt. Pure."""
    targets = {}
    for file in files if moves else ():
        found = move_of(file, moves)
        if len(found) > 1:
            return {}
        if found and not file.startswith(os.path.join(found[0].new, "")):
            targets[file] = os.path.join(found[0].new, os.path.relpath(file, found[0].old))
    return targets


def written_in(folder: str, spans: Sequence[Sequence[int]]) -> list[str]:
    """Return the regular files below a folder that were last written in one of these spans of time. It follows no link.

    A span without an end has not ended. Call this inside `meanwhile.voting`. Raises OSError and Refused.
    """
    found: list[str] = []

    def look(top: str) -> None:
        for entry in list(os.scandir(top)):
            copier.note_progress()
            if entry.is_dir(follow_symlinks=False) and not entry.name.endswith(_OF_TOOLS):
                look(entry.path)
            elif entry.is_file(follow_symlinks=False):
                written = entry.stat().st_mtime_ns
                if any(start <= written <= min(end, default=written) for start, *end in spans):
                    found.append(entry.path)

    copier = copies.Copier()
    if os.path.isdir(folder):
        copier.run(partial(look, folder))
    return sorted(found)


def copy(targets: Mapping[str, str]) -> str:
    """Copy the files that still exist, and replace none. Return why it has failed. Empty: it has not.

    Call this inside `meanwhile.voting`. A link would let the next `torch.save` change the earlier start's file.
    """
    copier = copies.Copier()
    try:
        copier.run(partial(_copy, copier, targets))
    except (OSError, Refused) as error:
        return reason(error)
    return ""


def kept(targets: Mapping[str, str]) -> list[str]:
    """Return the new paths that `copy` has found taken."""
    return [target for source, target in targets.items() if stamp_of(source) not in (None, stamp_of(target))]


def _copy(copier: copies.Copier, targets: Mapping[str, str]) -> None:
    stamps = {source: stamp_of(source) for source, target in targets.items() if not os.path.lexists(target)}
    sizes = {source: stamp[1] for source, stamp in stamps.items() if stamp is not None}
    if not sizes:
        return
    first = Path(targets[next(iter(sizes))])
    existing = next(folder for folder in first.parents if folder.exists())
    copies.require_room(existing / first.name, sum(sizes.values()), "them")
    for source in sizes:
        target = Path(targets[source])
        target.parent.mkdir(parents=True, exist_ok=True)
        copier.copy(Path(source), target)


def _without_common_end(old: str, new: str) -> Move:
    """One line may make several folders inside the one that has moved."""
    while os.path.basename(old) == os.path.basename(new) != "":
        old = os.path.dirname(old)
        new = os.path.dirname(new)
    return Move(old, new)
