"""List what may be a save in a directory, and read it for `kinds.evaluate`. Each function blocks."""

from __future__ import annotations

import glob
import os
import re
from collections import defaultdict, deque
from collections.abc import Collection, Container, Iterable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path

from rdzv.api.checkpoints import deepspeed, layouts, megatron, names
from rdzv.api.checkpoints.content import Content
from rdzv.api.checkpoints.files import Incomplete

DEPTH = 4  # of `others`. timm writes output/train/RUN/last.pth.tar
ENTRIES = 2000  # of `others`, and of the folder of one save. Either may hold a data set
_SUFFIXES = (*names.TORCH_SUFFIXES, ".bin", ".safetensors")  # a torn file with another one is no torn save
_DIGITS = re.compile(r"\d+")


def candidates(path: Path, limit: int) -> list[Path]:
    """Return the files and folders that may be checkpoints of this directory, or the path itself if it is one. Of each
    series it has the `limit` last ones by name, and as many by time. Raises OSError."""
    try:
        entries = newest([path / name for name in sorted(os.listdir(path)) if not names.is_temporary(name)], limit)
    except FileNotFoundError:
        return []
    except NotADirectoryError:
        return [path]
    if deepspeed.model_file(path) is not None or megatron.tracked(path.parent) == path:
        return [path]
    if (tracked := megatron.tracked(path)) is not None:  # the later ones are named as incomplete
        return [tracked, *(it for it in entries if megatron.iteration(it) > megatron.iteration(tracked))]
    is_one = is_candidate(path) and any(layouts.is_last_file(path / name) for name in layouts.LAST_FILES)
    # With FSDP or DeepSpeed, a checkpoint has folders inside that look like checkpoints.
    has_inner = path.suffix == ".ckpt" or path.name.startswith("checkpoint-")
    is_state = layouts.random_states(path) and not any(names.is_numbered(it.name) for it in entries)
    if is_one and (has_inner or is_state):
        return [path]
    found = [entry for entry in entries if is_candidate(entry)]
    rivals = [it for it in found if it.is_dir() or names.is_checkpoint(names.stem(it.name) or "")]
    if is_one and all(it.is_dir() and deepspeed.model_file(it) and not names.is_numbered(it.name) for it in rivals):
        return [path]  # DeepSpeed finds a tag without a step by itself
    for inner in [it for it in entries if names.CONTAINER.fullmatch(it.name) and it.is_dir()]:
        found = [it for it in found if it != inner] + candidates(inner, limit)
    versions = [(int(number[1]), it) for it in entries if (number := names.VERSION.fullmatch(it.name)) and it.is_dir()]
    for _, version in sorted(versions, reverse=True):  # an earlier one may belong to another training
        found += (of_version := candidates(version, limit))
        if any(map(_is_complete, of_version)):
            break
    return found


def of_series(saved: Iterable[Path], root: Path, limit: int) -> list[Path]:
    """Return what exists of these paths below `root`, with the other steps and ranks of their series."""
    patterns = {names.pattern(glob.escape(str(path.relative_to(root)))) for path in saved}
    found = {
        root / name
        for pattern in patterns
        for name in glob.glob(pattern, root_dir=root)
        if names.pattern(glob.escape(name)) == pattern
    }
    return newest(sorted(found), limit)


def newest(paths: list[Path], limit: int) -> list[Path]:
    """Leave out the old saves of each long series. The names may be slots that are used in turn, so times count too."""
    series: dict[str, dict[tuple[int, ...], list[Path]]] = defaultdict(lambda: defaultdict(list))
    for path in paths:
        text = names.without_ranks(str(path))
        series[_DIGITS.sub("#", text)][tuple(map(int, _DIGITS.findall(text)))].append(path)
    kept: set[Path] = set()
    for steps in series.values():
        chosen = list(steps.values())
        if len(chosen) > 2 * limit:
            by_name = sorted(steps, key=lambda it: ([*names.counters(steps[it][0].name).values()], it))
            chosen = [steps[it] for it in by_name[-limit:]] + sorted(chosen, key=lambda it: _time(it[0]))[-limit:]
        kept.update(path for step in chosen for path in step)
    return [path for path in paths if path in kept]


def with_own_layouts(paths: list[Path], root: Path, recorded: Collection[Path]) -> list[Path]:
    """Put their files in the place of folders that only look like unfinished saves of a framework. Raises OSError.

    A series has the script's own layout if no folder of it is finished, and if the script has gone on after one: there
    is a second one, or a job has `recorded` a file in it.
    """
    homes = {path: path if path.is_dir() else path.parent for path in paths}
    series: dict[str, list[Path]] = defaultdict(list)
    for folder in set(homes.values()) - {root}:
        if (layout := layouts.layout_of(folder)) is not None and layout.lacks_file is not None:
            series[names.without_counters(str(folder))].append(folder)
    seen = {folder for path in recorded for folder in path.parents[:2]}
    places: dict[Path, list[Path]] = {}
    for folders in series.values():
        is_own = all(map(layouts.may_be_own, folders)) and (len(folders) > 1 or folders[0] in seen)
        ended = [it for it in folders if (it / layouts.TRAINER_STATE).exists()] or folders
        for folder in folders:
            with suppress(FileNotFoundError):
                if is_own and folder in ended:
                    places[folder] = list(islice(_files_in(folder), ENTRIES))
                elif names.is_numbered(folder.name):
                    places[folder] = [folder]
    return list(dict.fromkeys(it for path in paths for it in places.get(homes[path], [path])))


def read(paths: Iterable[Path]) -> dict[Path, Content | Exception]:
    """Return the content of each path. A folder without a known layout stands for its files. Raises OSError."""
    found: dict[Path, Content | Exception] = {}
    for path in paths:
        is_plain_folder = path.is_dir() and layouts.layout_of(path) is None
        inner = list(islice(_files_in(path), ENTRIES)) if is_plain_folder else []
        for entry in inner or ([] if is_plain_folder and not names.is_numbered(path.name) else [path]):
            is_of_torch = entry.name.endswith(_SUFFIXES) or entry.is_dir()
            try:
                if entry.is_file() or entry.is_dir() or not entry.exists():  # a read from a pipe would take its data
                    found[entry] = layouts.read_content(entry)
            except (Incomplete, FileNotFoundError) as error:
                found |= {entry: error} if is_of_torch else {}
            except PermissionError:
                if is_of_torch:
                    raise
    return found


def others(directory: Path, known: Container[Path]) -> Iterator[Path]:
    """Yield what may be a save below a directory, and is not `known`. The upper ones are first."""
    folders, left = deque([(directory, 1)]), ENTRIES
    while folders and left > 0:
        (folder, depth), found = folders.popleft(), []
        with suppress(OSError), os.scandir(folder) as entries:
            found = sorted((it.name, it.is_dir(follow_symlinks=False)) for it in islice(entries, left))
        left -= len(found)
        for name, is_folder in found:
            if not names.is_temporary(name) and (path := folder / name) not in known:
                with suppress(OSError):
                    if is_candidate(path) and not names.CONTAINER.fullmatch(name):
                        yield path
                    elif is_folder and depth < DEPTH:
                        folders.append((path, depth + 1))


def is_candidate(path: Path) -> bool:
    """Return whether an entry of a directory is worth reading."""
    name = path.name
    if not path.is_dir():
        is_named = name.endswith(_SUFFIXES) or names.is_checkpoint(name)
        return is_named and not names.is_text(name) and not names.is_temporary(name)
    if path.suffix == ".ckpt" or names.is_numbered(name) or names.is_last(name):
        return True
    has_last = any(layouts.is_last_file(path / last) for last in layouts.LAST_FILES[1:])
    return has_last or deepspeed.model_file(path) is not None


def _files_in(folder: Path, depth: int = 2) -> Iterator[Path]:
    for path in sorted(folder.iterdir()):
        if not path.is_dir():
            if path.name.endswith(_SUFFIXES) and not names.is_temporary(path.name):
                yield path
        elif depth > 1 and not names.is_temporary(path.name) and layouts.layout_of(path) is None:
            yield from _files_in(path, depth - 1)


def _time(path: Path) -> int:
    try:
        return os.stat(path).st_mtime_ns
    except FileNotFoundError:
        return 0


def _is_complete(path: Path) -> bool:
    try:
        layouts.verify(layouts.identify(path), None)
    except (Incomplete, FileNotFoundError):
        return False
    return path.is_dir() or path.suffix == ".ckpt" or names.is_checkpoint(path.stem)
