"""Whether an output folder was deleted after a job had trained in it. The rescues beside it then count as deleted too.

A trainer makes the folder again before it trains, and no file of ours may be in it.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from rdzv.compat import native
from rdzv.rescue.identity.record import checkpoints_in


def births(folders: Iterable[Path]) -> dict[str, str]:
    """Return the field "births" of a record: a mark of each folder that exists."""
    return {path: mark for path in map(os.path.realpath, folders) if (mark := native.birth_of(path))}


def is_deleted(place: Path, record: Mapping[str, Any]) -> bool:
    """Return whether the training of a record in this place has lost all its checkpoints, or else its folder."""
    if saved := checkpoints_in(record):
        begun = (path for path, _ in record.get("begun", ()))  # a kill may come before a save is recorded
        return not any(map(os.path.lexists, [*(it["path"] for it in saved), *begun]))
    changed = {path for path, mark in record.get("births", {}).items() if native.birth_of(path) != mark}
    # If the place has another mark too, all is a copy, or this file system keeps no marks.
    return bool(changed) and os.path.realpath(place) not in changed
