"""Let our files give way to those of the script when their disk gets full. Rank 0 does this."""

from __future__ import annotations

import glob
import os
import shutil
import threading
import time
from dataclasses import dataclass
from pathlib import Path

from rdzv.compat.swallowed import suppress
from rdzv.rescue import launcher_link
from rdzv.rescue.catalogue.core.retention import SPARE_BYTES
from rdzv.rescue.catalogue.places.folder import Folder, Stamp, remove, stamp_of

POLL_S = 0.2
_ENDINGS = (".aside", ".dropped", ".before", ".end", ".pt")


@dataclass(frozen=True)
class _Kept:
    stamp: Stamp | None  # a later file of this name is a new rescue, which the next round needs. None: any
    needed: int


class _Files:
    def __init__(self) -> None:
        self.kept: dict[Path, _Kept] = {}
        self.lock = threading.Lock()
        self.is_watched = False


_files = _Files()


def _forget() -> None:
    global _files
    _files = _Files()


os.register_at_fork(after_in_child=_forget)


def keep_free(folder: Folder, needed: int, *, has_ended: bool = False) -> None:
    """From now on, remove the present large files of a training if their disk has fewer bytes left."""
    draws = folder.stem.parent.glob(f"{glob.escape(folder.stem.name)}.draws-*") if has_ended else ()
    with _files.lock:
        for path in (*map(folder.file, _ENDINGS), *draws):
            if (stamp := stamp_of(path)) is not None:
                _files.kept[path] = _Kept(stamp, needed + SPARE_BYTES)
    _begin_watch()
    give_way()


def keep_free_of(path: Path, needed: int) -> None:
    """The same for a folder, with whatever it has by then. This does not wait for the file system."""
    with _files.lock:
        _files.kept[path] = _Kept(None, needed + SPARE_BYTES)
    _begin_watch()


def _begin_watch() -> None:
    with _files.lock:
        if _files.kept and not _files.is_watched:
            _files.is_watched = True
            threading.Thread(target=_watch, name="rdzv-room", daemon=True).start()


def give_way() -> None:
    """Make room now, if it is needed. Call this before a save of the script."""
    with _files.lock:
        for path, kept in list(_files.kept.items()):
            with suppress(OSError):
                if shutil.disk_usage(path.parent).free >= kept.needed:
                    continue
                if (stamp := stamp_of(path)) is not None and kept.stamp in (None, stamp):
                    remove(path)
                    launcher_link.log_on_rank_0(
                        f"{path} is removed, so that the disk has room for the script's own files"
                    )
            del _files.kept[path]


def _watch() -> None:
    while True:
        time.sleep(POLL_S)
        give_way()
        with _files.lock:
            if not _files.kept:
                _files.is_watched = False
                return
