"""Notice that a restart's set-up gives a file of the training another name, as with the time in it."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping
from pathlib import PurePath

from rdzv.rescue.observer import script_values
from rdzv.rescue.worker.identity import fingerprints, loop_items
from rdzv.rescue.worker.process.new_folder import Move

LENGTHS = range(4, 1024)  # of a text. A shorter one is in many paths by chance


def texts_of_set_up() -> dict[str, str]:
    """Return the script's texts, paths and times, by their variables. Call this before the training."""
    found = {}
    for name, value in script_values().items():
        is_time = type(value) in (int, float) and fingerprints.TIME_STAMP < value < 1e19  # type: ignore[operator]
        if (is_time or type(value) is str or issubclass(type(value), PurePath)) and len(str(value)) in LENGTHS:
            found[name] = os.path.normpath(str(value)).lstrip("./")
    return {name: text for name, text in found.items() if len(text) in LENGTHS}


def used_in(path: str, texts: Mapping[str, str]) -> dict[str, str]:
    """Return the texts of which this path may be made. Only these are stored, because others may be secrets."""
    return {name: text for name, text in texts.items() if text in path}


def changed(saved: Mapping[str, str], present: Mapping[str, str], *, has_checkpoint: bool) -> dict[str, str]:
    """Return the new value of each text that has one. After a checkpoint of the script, only a time counts."""
    mask = loop_items.without_stamps
    found = {old: present[name] for name, old in saved.items() if present.get(name, old) != old}
    return {old: new for old, new in found.items() if not has_checkpoint or mask(old) == mask(new)}


def renamed(files: Iterable[str], texts: Mapping[str, str]) -> Iterator[Move]:
    """Yield the files whose path has one of the `changed` texts, with their new paths, which do not exist."""
    for file in files if texts else ():
        for old, new in texts.items():
            start, found, end = file.rpartition(old)
            if found and new not in file and not os.path.lexists(start + new + end):
                yield Move(file, start + new + end)
