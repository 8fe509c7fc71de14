"""Record the regular checkpoints of a trainer with their proofs, and copy its best one."""

from __future__ import annotations

import os
import shutil
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

from rdzv.api.publishing import flush
from rdzv.rescue.storage.places.folder import Folder
from rdzv.rescue.worker import launcher_link
from rdzv.rescue.worker.files import copies, room
from rdzv.rescue.worker.identity import proofs
from rdzv.rescue.worker.identity.record import Best, Record, best_in
from rdzv.state import meanwhile
from rdzv.state.errors import Refused, reason

END_NOT_SAVED = "cannot save the end of this training: {}"
_NO_WEIGHTS = ("optimizer", "rng_state")  # these begin the names of entries in a checkpoint


class Written(NamedTuple):
    path: str
    step: int
    can_resume: bool
    is_finite: bool


class Checkpoints:
    """Hooks may still change a checkpoint after its save, so the last one is recorded again before the next step."""

    def __init__(self) -> None:
        self.best_path: Callable[[], str | None] | None = None
        self.is_unsettled = False
        self._last: Written | None = None

    def add(self, record: Record, written: Written) -> None:
        self._last = written
        room.note_checkpoint(written.step, is_complete=written.can_resume and written.is_finite)
        self.settle(record)
        self.is_unsettled = True

    def settle(self, record: Record) -> None:
        self.is_unsettled = False
        last = self._last
        if last is None or not record.is_kept:
            return
        if last.can_resume and not record.fields.get("is_refused"):
            record.add_checkpoint(last.path, is_finite=last.is_finite)
        if self.best_path is not None and (path := self.best_path()):
            path = os.path.abspath(path)
            known = best_in(record.fields)
            if known is None or known.path != path or path == last.path:
                record.note_best(path, last.step)


def weight_bytes(checkpoint: str) -> int:
    """Raises OSError."""
    return sum(file.stat().st_size for file in _weights_in(Path(checkpoint)))


def copy_best(best: Best, folder: Folder) -> None:
    """Copy the weights of a checkpoint to NAME.best, or print why not. Call this inside `meanwhile.voting`."""
    write_end(folder, ".best", partial(_copy, best))


def write_end(folder: Folder, ending: str, write: Callable[[Path], None]) -> None:
    """Publish the file or folder that `write` makes, or print why not. Call this inside `meanwhile.voting`."""

    def publish() -> None:
        try:
            copies.publish(folder.file(ending), write)
        except (OSError, RuntimeError, Refused) as error:
            launcher_link.log_on_rank_0(END_NOT_SAVED.format(reason(error)))

    thread = threading.Thread(target=publish, name="rdzv-end", daemon=True)
    thread.start()
    meanwhile.join(thread)


def _copy(best: Best, target: Path) -> None:
    files = _weights_in(Path(best.path))
    if not files or proofs.is_replaced(best.path, best.proof):
        raise Refused(f"{best.path} has been replaced")
    copies.require_room(target, weight_bytes(best.path), best.path)
    for file in files:
        copied = target / file.relative_to(best.path)
        copied.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(file, copied)
        flush(copied)


def _weights_in(checkpoint: Path) -> list[Path]:
    files = filter(Path.is_file, checkpoint.rglob("*"))
    return [file for file in files if not str(file.relative_to(checkpoint)).startswith(_NO_WEIGHTS)]
