"""Remove a file that a worker has left incomplete inside the script's `torch.save`. It needs no torch.

A script that loads this file fails in each later round, before it comes to its rescue. The first such round shows
that. The save itself stays in place, because a rename would change what open handles and listings of the folder show.
"""

from __future__ import annotations

import glob
import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from rdzv.api.checkpoints.files import is_torn
from rdzv.compat.swallowed import suppress
from rdzv.rescue.storage import posting
from rdzv.rescue.storage.errands import Delete, Put
from rdzv.rescue.storage.places.folder import Folder, of_this_round


@contextmanager
def noted(folder: Folder, file: object) -> Iterator[None]:
    """Keep a record of this argument of `torch.save`, unless the block ends without an exception."""
    path = file if isinstance(file, str | os.PathLike) else getattr(file, "name", None)
    ending = f".saving-{os.environ.get('RANK', '0')}"
    if not isinstance(path, str | os.PathLike) or "a" in str(getattr(file, "mode", "")):
        yield
        return
    stem = os.fsencode(folder.stem)
    posting.post(Put(stem, ending, json.dumps(of_this_round({"path": os.fsdecode(os.path.realpath(path))})).encode()))
    posting.settle()
    yield
    posting.post(Delete(stem, ending), Delete(stem, ".torn"))


def remove(folder: Folder) -> list[str]:
    """Return the paths that this call has removed. The records stay, because each node may have its own such file."""
    removed, last_round = [], folder.read().get("round")
    for name in folder.stem.parent.glob(f"{glob.escape(folder.stem.name)}.saving-*"):
        record = folder.read(name.suffix)
        with suppress(OSError):  # another node was quicker
            if (
                record
                and record["round"] == last_round
                and os.path.isfile(path := record["path"])
                and is_torn(Path(path))
            ):
                folder.file(".torn").touch()
                os.unlink(path)
                removed.append(path)
    return removed


def require_whole(folder: Folder) -> None:
    """Call this if the script's own checkpoint counts instead of a rescue. Raises RuntimeError if it lacks a file."""
    if os.path.exists(folder.file(".torn")):
        raise RuntimeError(
            "rdzv: the script may have loaded a part of a checkpoint, whose incomplete file was removed. Move the "
            "other files of that checkpoint aside"
        )
