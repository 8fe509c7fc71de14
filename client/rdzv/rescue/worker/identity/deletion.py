"""Whether a person has deleted an output folder, or its newest checkpoints. The rescues beside it then do not count.

A trainer makes the folder again before it trains, and no file of ours may be in it.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from rdzv.compat import native
from rdzv.rescue.storage.core.requests import Asked


def births(folders: Iterable[Path]) -> dict[str, str]:
    """Return the field "births" of a record: a mark of each folder that exists."""
    return {path: mark for path in map(os.path.realpath, folders) if (mark := native.birth_of(path))}


def is_deleted(place: Path, record: Mapping[str, Any]) -> bool:
    """Return whether the training of a record in this place has lost all its checkpoints, or else its folder."""
    if saved := record.get("checkpoints"):
        begun = (path for path, _ in record.get("begun", ()))  # a kill may come before a save is recorded
        return not any(map(os.path.lexists, [*(it["path"] for it in saved), *begun]))
    changed = {path for path, mark in record.get("births", {}).items() if native.birth_of(path) != mark}
    # If the place has another mark too, all is a copy, or this file system keeps no marks.
    return bool(changed) and os.path.realpath(place) not in changed


def lost_newest(record: Mapping[str, Any], asked: Asked, weights: Iterable[str]) -> str:
    """Return the newest finished checkpoint of a training if it is gone, and the script has an older one beside it.

    A trainer has `asked` for that one, and a loop has loaded `weights` with these fingerprints. A new host lacks the
    newest checkpoint too, and so does a script that uploads each one, but these have no older one.
    """
    begun = dict(record.get("begun", ()))
    steps = {it["path"]: begun.get(it["path"], -1) for it in record.get("checkpoints", ())}
    steps |= record.get("saved_files", {})
    loaded = {asked.path: asked.step} if asked.path is not None and asked.step >= 0 else {}
    loaded_steps = {record.get("saves", {}).get(key) for key in weights}
    loaded |= {path: step for path, step in steps.items() if step in loaded_steps and os.path.exists(path)}
    for older, older_step in loaded.items():
        alike = [path for path in steps if _without_numbers(path) == _without_numbers(older)]
        newest = max(alike, key=steps.__getitem__, default="")
        if newest and steps[newest] > older_step and not os.path.lexists(newest):
            return str(newest)
    return ""


def _without_numbers(path: str) -> str:
    """The checkpoints of one folder differ in their numbers, and other files differ in more."""
    return re.sub(r"\d", "", os.path.realpath(path))
