"""A folder that stands for a snapshot in memory, so that a script finds a checkpoint there and loads it."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

FILE = ".metadata"  # as in a folder of torch.distributed.checkpoint
TEXT = b"This is no checkpoint. It stands for a snapshot of rdzvrun --rescue while a round begins.\n"

offered: set[str] = set()  # the real paths for which this process has a snapshot


def is_offered(path: str | os.PathLike[str]) -> bool:
    return bool(offered) and os.path.realpath(path) in offered


def make(path: Path) -> None:
    """Raises OSError."""
    path.mkdir(parents=True, exist_ok=True)
    with suppress(FileExistsError), (path / FILE).open("xb") as file:
        file.write(TEXT)


def remove(path: Path) -> None:
    """Leave all that the script has written there."""
    with suppress(OSError):
        if (path / FILE).stat().st_size == len(TEXT) and (path / FILE).read_bytes() == TEXT:
            (path / FILE).unlink()
            path.rmdir()
