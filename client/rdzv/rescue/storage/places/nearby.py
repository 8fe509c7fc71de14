"""Find the trainings of a folder without a script, which would name its output folder."""

from __future__ import annotations

import itertools
import os
import re
from collections import deque
from pathlib import Path

from rdzv.compat.swallowed import suppress
from rdzv.rescue.storage.places.files import ENDING
from rdzv.rescue.storage.places.folder import Folder

DEPTH = 4  # of an output folder below the top
FOLDERS_MAX = 2000  # a data set may have millions
ENTRIES_MAX = 2000  # of one folder
# Beside or inside an output folder, or in a `--rescue-dir`. A second user's has the uid.
_PLACE = re.compile(r"((\..+)?\.rescue|.*-[0-9a-f]{8})(-\d+)?")
_SKIPPED = ("__pycache__", "node_modules", "site-packages")


class Search:
    """One bounded search, which reads each folder once."""

    def __init__(self, top: Path) -> None:
        self.trainings: list[Folder] = []  # of this user, that belong to the folder or to the output folders in it
        self._names: dict[Path, list[str]] = {}  # of the files of trainings, by their path up to the first dot
        self.cuts: list[str] = []  # why it may have missed some
        top = Path(os.path.realpath(top))
        for ending in ("", f"-{os.geteuid()}"):
            self._read(top.parent / f".{top.name}.rescue{ending}")
        self._walk(top)

    def names_of(self, training: Folder) -> list[str]:
        """Return the names of the files of one of `trainings`."""
        return self._names[training.stem.parent / training.stem.name.partition(".")[0]]

    def _walk(self, top: Path) -> None:
        """Read the nearest folders first. An output folder is often a link to another disk."""
        waiting = deque([(top, 0)])
        seen: set[Path] = set()
        while waiting:
            folder, depth = waiting.popleft()
            is_leaf = depth > DEPTH or (depth and folder.name.startswith("."))
            if folder in seen or (is_leaf and not _PLACE.fullmatch(folder.name)):
                continue
            if len(seen) == FOLDERS_MAX:
                self.cuts.append(f"{top} has more than {FOLDERS_MAX} folders")
                return
            seen.add(folder)
            entries = self._read(folder)
            for entry in () if is_leaf else entries:
                with suppress(OSError):
                    if entry.name not in _SKIPPED and not entry.name.endswith(ENDING) and entry.is_dir():
                        _queue(waiting, entry, depth + 1)

    def _read(self, folder: Path) -> list[os.DirEntry[str]]:
        """Return the entries of a folder, and note its trainings."""
        is_place = _PLACE.fullmatch(folder.name) is not None
        entries: list[os.DirEntry[str]] = []
        with suppress(OSError), os.scandir(folder) as found:
            entries += itertools.islice(found, None if is_place else ENTRIES_MAX)
            if next(found, None) is not None:
                self.cuts.append(f"{folder} has more than {ENTRIES_MAX} entries")
        names = sorted(entry.name for entry in entries) if is_place else []
        for name in names:
            self._names.setdefault(folder / name.partition(".")[0], []).append(name)
        stems = dict.fromkeys(Path(name).stem for name in names if name.endswith((".json", ENDING)))
        with suppress(OSError):
            self.trainings += filter(is_training, (Folder(folder / stem) for stem in stems))
        return entries


def trainings_near(top: Path) -> list[Folder]:
    return Search(top).trainings


def is_training(folder: Folder) -> bool:
    """Return whether these files are ours. Other programs write JSON with a version, and folders of shards, too."""
    if folder.read().keys() >= {"job", "round"}:
        return True
    return any(folder.file(ENDING).glob("[0-9]*-[0-9]*-step-[0-9]*/[0-9]*.shard"))


def _queue(waiting: deque[tuple[Path, int]], entry: os.DirEntry[str], depth: int) -> None:
    inner = Path(entry.path)
    if entry.is_symlink():
        inner = inner.resolve()
        waiting.appendleft((inner.parent / f".{inner.name}.rescue", depth))
    if _PLACE.fullmatch(inner.name):
        waiting.appendleft((inner, depth))
    else:
        waiting.append((inner, depth))
