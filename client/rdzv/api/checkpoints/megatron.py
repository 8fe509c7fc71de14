"""The folders that Megatron-LM writes: `iter_0000100`, or `release` for a converted model.

When all ranks have saved, rank 0 writes the iteration into the tracker file beside the folder. Nothing in the folder
itself shows in all formats that the save has finished.
"""

from __future__ import annotations

import re
from pathlib import Path

TRACKER = "latest_checkpointed_iteration.txt"
_NAME = re.compile(r"iter_(\d{7,})")


def tracked(directory: Path) -> Path | None:
    """Return the folder that the tracker names. None: there is none, as when another framework has this file."""
    tracker = directory / TRACKER
    text = tracker.read_text(errors="replace").strip() if tracker.is_file() else ""
    name = f"iter_{int(text):07d}" if re.fullmatch(r"[0-9]{1,20}", text) else text if text == "release" else ""
    return directory / name if name and (directory / name).is_dir() else None


def iteration(folder: Path) -> int:
    """Return the iteration in a name. 0: it has none."""
    return int(found[1]) if (found := _NAME.fullmatch(folder.name)) else 0
