"""End a worker before it changes or continues a training that is older than the rehearsal. It needs no torch."""

from __future__ import annotations

import json
import os
import threading
from collections.abc import Callable
from pathlib import Path

from rdzv.api.checkpoints import guard, kinds, layouts, listing, names
from rdzv.api.checkpoints.files import Incomplete
from rdzv.api.worker import REHEARSAL
from rdzv.compat.swallowed import suppress
from rdzv.rehearsal.records import PLAN
from rdzv.rehearsal.resume.records import REFUSAL, Plan
from rendezvousd.common.whole_files import write_whole

_has_trained = threading.Event()


class _Protection(threading.local):
    """A `guard.Guard` for the whole round."""

    is_active = True

    def __init__(self, folder: Path, plan: Plan) -> None:
        self._folder, self._plan, self._is_looking = folder, plan, False

    def has(self, path: str) -> bool:
        return True

    def before_change(self, path: str) -> None:
        if found := self._look(self._older_save, path):
            self._refuse(f"the script was about to replace or remove {found}, which was there before")

    def note_read(self, path: str) -> None:
        if self._plan.task == "save" and not _has_trained.is_set() and (found := self._look(_with_optimizer, path)):
            self._refuse(f"the script loads {found}, which has an optimizer, so it continues another training")

    def _look(self, find: Callable[[Path], Path | None], path: str) -> Path | None:
        if not self._is_looking and os.path.lexists(path):
            self._is_looking = True
            try:
                with suppress(OSError, ValueError, Incomplete):
                    return find(Path(path))
            finally:
                self._is_looking = False
        return None

    def _older_save(self, path: Path) -> Path | None:
        is_folder = path.is_dir()
        if not is_folder and (path.stat().st_mtime_ns >= self._plan.began_ns or names.is_text(str(path))):
            return None
        paths = {layouts.folder_of(path) or path, path, *(listing.others(path, ()) if is_folder else ())}
        saves = kinds.evaluate(listing.read(sorted(paths))).saves
        return next((it.path for it in saves if it.checkpoint.written_ns < self._plan.began_ns), None)

    def _refuse(self, reason: str) -> None:
        """No handler of the script runs, because it could save or clean up."""
        self._is_looking = True
        write_whole(self._folder / REFUSAL, os.fsencode(reason))
        os._exit(1)


def _with_optimizer(path: Path) -> Path | None:
    if path.name == ".metadata":  # of torch.distributed.checkpoint, with the keys of all shards
        return path.parent if b"param_groups" in path.read_bytes() else None
    is_worth = path.is_file() and listing.is_candidate(path)
    return path if is_worth and layouts.read_content(path).has_optimizer else None


def note_training() -> None:
    """What the script loads from now on is no resume."""
    _has_trained.set()


def watch() -> None:
    """Begin before the script."""
    folder = Path(os.environ[REHEARSAL])
    guard.add(_Protection(folder, Plan(**json.loads((folder / PLAN).read_text()))))
