"""Find what looks like a checkpoint, but has no known layout. `latest_checkpoint` names it in a warning."""

from __future__ import annotations

import os
from collections import defaultdict, deque
from collections.abc import Container, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path

from rdzv.api.checkpoints import files, layouts, names, written
from rdzv.api.checkpoints.layouts import Checkpoint

DEPTH = 4  # timm writes output/train/RUN/last.pth.tar
ENTRIES = 2000  # the directory may hold a data set
_OTHER_SUFFIXES = (".bin", ".safetensors", ".pkl", ".pickle", ".npz", ".msgpack", ".h5", ".gz", ".zip")


def newer(directory: Path, known: Container[Path], chosen: Checkpoint | None) -> Iterator[Path]:
    """Yield the files and folders that may hold a later state than `chosen`. `known`: those that were evaluated."""
    for path in _entries(directory, known):
        with suppress(OSError):
            if _is_newer(path, chosen) and _looks_like_one(path):
                yield path


def training_state(directory: Path) -> Path | None:
    """Return a file with the state of an optimizer, of a whole save that has no known layout. None: there is none.

    It looks where a new training would write: in the directory, and in its folders with names like `step-100`, `last`
    and `checkpoints`. Raises OSError if such a folder or a file of torch cannot be read.
    """
    saves: dict[object, list[Path]] = defaultdict(list)
    for entry in _listed(directory):
        if entry.is_file():
            saves[tuple(names.counters(entry.name).items())].append(entry)
        elif names.CONTAINER.fullmatch(entry.name) and not entry.is_symlink() and not _has_layout(entry):
            if (inner := training_state(entry)) is not None:
                return inner
        elif names.is_checkpoint(entry.name) and not _has_layout(entry):
            saves[entry] = [path for path in _listed(entry) if path.is_file()]
    return next(filter(None, map(_optimizer_of, saves.values())), None)


def _listed(folder: Path) -> list[Path]:
    """Return the entries with final names, those with the greatest counters first."""
    found = []
    with suppress(FileNotFoundError, NotADirectoryError), os.scandir(folder) as entries:
        found = [entry.name for entry in islice(entries, ENTRIES) if not names.is_temporary(entry.name)]
    return [folder / name for name in sorted(found, key=lambda name: ([*names.counters(name).values()], name))[::-1]]


def _has_layout(folder: Path) -> bool:
    """Accelerate and DeepSpeed may write their optimizer before the file by which their layout is known."""
    has_begun = (folder / "optimizer.bin").exists() or any(folder.glob("*_optim_states.pt"))
    return has_begun or written.folder_of(folder) is not None


def _optimizer_of(save: list[Path]) -> Path | None:
    """Return the file of one save that has the optimizer. None: there is none, or the save has not finished."""
    outlines = _outlines(save)
    for path, outline in outlines.items():
        has_weights = any(other != path and not names.is_companion(other.name) for other in outlines)
        if files.has_optimizer(outline) or (has_weights and files.attribute(outline, "param_groups") is not None):
            return path
    return None


def _outlines(save: list[Path]) -> dict[Path, object]:
    """Return the outline of each file with tensors. Empty: one of them is torn. Raises OSError."""
    outlines: dict[Path, object] = {}
    for path in save:
        is_of_torch = names.stem(path.name) is not None or path.suffix == ".safetensors"  # not an archive or a log
        try:
            if path.suffix == ".safetensors":
                files.check_safetensors(path)
                outlines[path] = None
            elif not names.is_recovery(path.name) and (outline := files.read_torch(path)) is not None:
                outlines[path] = outline
        except FileNotFoundError:
            continue
        except OSError as error:
            if is_of_torch or not isinstance(error, PermissionError):
                raise
        except files.Incomplete:
            if is_of_torch:
                return {}
    return outlines


def _entries(directory: Path, known: Container[Path]) -> Iterator[Path]:
    """Yield the entries below a directory, the upper ones first."""
    folders, left = deque([(directory, 1)]), ENTRIES
    while folders and left > 0:
        (folder, depth), found = folders.popleft(), []
        with suppress(OSError), os.scandir(folder) as entries:
            found = sorted((it.name, it.is_dir(follow_symlinks=False)) for it in islice(entries, left))
        left -= len(found)
        for name, is_folder in found:
            if not names.is_temporary(name) and (path := folder / name) not in known:
                yield path
                with suppress(OSError):
                    if is_folder and depth < DEPTH and not layouts.is_candidate(path):
                        folders.append((path, depth + 1))


def _is_newer(path: Path, chosen: Checkpoint | None) -> bool:
    if chosen is None:
        return True
    if names.is_companion(path.name) and (of := names.series(path.name)) and of[1] in chosen.counters.values():
        return False
    counters = names.counters(path.name)
    if counters and path.parent == chosen.path.parent and counters.keys() == chosen.counters.keys():
        return [*counters.values()] > [*chosen.counters.values()]
    return path.stat().st_mtime_ns > chosen.written_ns


def _looks_like_one(path: Path) -> bool:
    if path.is_dir():
        return layouts.is_candidate(path)
    if names.stem(path.name) is not None:
        try:
            return bool(files.keys(files.read_torch(path))) or names.is_checkpoint(path.stem)
        except files.Incomplete:
            return True
    return path.suffix in _OTHER_SUFFIXES and (path.suffix == ".safetensors" or names.is_checkpoint(path.stem))
