"""The last generation of a training's snapshots, and the last one that is dropped.

A node outside of a round keeps its slots, and may write them at any time. So neither number can follow from the shards
that a round finds. Both are in the name of an empty file, NAME.generation-LAST-DROPPED: a rename is atomic, and works
on a full disk.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable
from pathlib import Path

from rdzv.compat.swallowed import suppress
from rdzv.rescue.storage.core.choice import Generations

TRIES = 5  # another node may rename the file first


def read(training: str, names: Iterable[str] | None = None) -> Generations:
    """`names`: those of the training's files, if the caller has listed them. Raises OSError."""
    return _greatest(_files(training, names))


def change(training: str, how: Callable[[Generations], Generations]) -> Generations:
    """Return the new numbers. Raises OSError."""
    for _ in range(TRIES):
        old = _greatest(files := _files(training))
        if (new := how(old)) == old:
            return new
        path = Path(f"{training}.generation-{new.last}-{new.dropped}")
        with suppress(FileNotFoundError):
            if files:
                next(iter(files)).rename(path)
            else:
                path.touch()
            return new
    raise OSError(f"cannot write {path}")


def _files(training: str, names: Iterable[str] | None = None) -> dict[Path, Generations]:
    stem = Path(training)
    if names is None:
        names = []
        with suppress(FileNotFoundError):
            names = os.listdir(stem.parent)
    found = (re.fullmatch(rf"{re.escape(stem.name)}\.generation-(\d+)-(\d+)", it) for it in names)
    return {stem.with_name(it[0]): Generations(last=int(it[1]), dropped=int(it[2])) for it in found if it}


def _greatest(files: dict[Path, Generations]) -> Generations:
    found = [Generations(), *files.values()]
    return Generations(last=max(it.last for it in found), dropped=max(it.dropped for it in found))
