"""Find the files of a run that was copied or moved. Its records have the absolute paths of the original."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from rdzv.rescue.worker.job import ASIDE

FOLDER = "folder"  # the field of a record with the place in which it was written
FORMER = "former_folders"  # its earlier places, whose paths a saved step may still have
FORMER_MAX = 8
_WITH_PATHS = ("path", "placeholder", "origin", "checkpoints", "begun", "best", "loaded", "results", "births")


def place_of(stem: Path) -> str:
    """Return the folder of a training. A rescue that is set aside has not moved."""
    return str(next(folder for folder in stem.parents if folder.suffix != ASIDE))


def follow(record: dict[str, Any], stem: Path) -> dict[str, Any]:
    """Return a record with the paths that its files have now.

    Rule "A copy is another run": A record or an index that is read in another folder than it was written in refers to
    the files that have come with it. One that does not name its folder is read as it is.
    Why: A copied run and its original would otherwise train each other's weights.
    Checked in tests/rescue/unit/worker/identity/test_copies.py.
    """
    new = place_of(stem)
    old = record.get(FOLDER, new)
    if old == new or not isinstance(old, str):
        return record
    found = {key: relocated(record[key], [old], new) for key in _WITH_PATHS if key in record}
    if "output" in record.get("identity", ()):
        found["identity"] = record["identity"] | {"output": moved(record["identity"]["output"], old, new)}
    former = [folder for folder in record.get(FORMER, ()) if folder not in (old, new)]
    return record | found | {FOLDER: new, FORMER: [*former, old][-FORMER_MAX:]}


def relocated(value: Any, former: Sequence[str], new: str) -> Any:
    """Return a value whose absolute paths have followed a training from its `former` places to the `new` one."""

    def move(path: str) -> str:
        return next((found for old in reversed(former) if (found := moved(path, old, new)) != path), path)

    return _with_paths(value, move) if former else value


def moved(path: str, old: str, new: str) -> str:
    """Return where a file is now, if it has come along from the `old` folder to the `new` one."""
    real = Path(os.path.realpath(path))
    before = _output_of(Path(old))
    after = _output_of(Path(new))
    for source, target in ((Path(old), Path(new)), (before, after), (_beside(before), _beside(after))):
        if _is_in(real, source, target) and os.path.isdir(target):
            return str(target / real.relative_to(source))
    while before.name == after.name != "":  # a folder above both was copied
        before = before.parent
        after = after.parent
    if not _is_in(real, before, after):
        return path
    rest = real.relative_to(before)
    has_come = after == Path.cwd() or os.path.exists(after.joinpath(*rest.parts[:1]))
    return str(after / rest) if has_come else path


def _is_in(path: Path, source: Path, target: Path) -> bool:
    """A copy may be inside its original."""
    return path.is_relative_to(source) and not (path.is_relative_to(target) and target.is_relative_to(source))


def _output_of(place: Path) -> Path:
    """Return the folder beside or inside which a hidden one is, and any other folder as it is."""
    found = re.fullmatch(r"(?:\.(.+))?\.rescue", place.name)
    return place if found is None else place.parent / (found[1] or "")


def _beside(output: Path) -> Path:
    return output.parent / f".{output.name}.rescue"


def _with_paths(value: Any, move: Callable[[str], str]) -> Any:
    if isinstance(value, Mapping):
        return {_with_paths(key, move): _with_paths(part, move) for key, part in value.items()}
    if type(value) in (list, tuple):
        return type(value)(_with_paths(part, move) for part in value)
    return move(value) if isinstance(value, str) and os.path.isabs(value) else value
