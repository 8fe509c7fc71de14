"""Read the checkpoints, the rescue and the snapshot among which a resume chooses."""

from __future__ import annotations

import errno
import os
import sys
from pathlib import Path
from typing import Any

from rdzv.api.checkpoints import layouts
from rdzv.api.checkpoints.files import Incomplete
from rdzv.compat.swallowed import log_swallowed, suppress
from rdzv.rescue.observer import LeftOut
from rdzv.rescue.storage.core.requests import LostBest, Saved
from rdzv.rescue.storage.places import place
from rdzv.rescue.storage.places.folder import Folder, stamp_of
from rdzv.rescue.worker import launcher_link
from rdzv.rescue.worker.files import reading
from rdzv.rescue.worker.identity import proofs
from rdzv.rescue.worker.identity.record import best_in
from rdzv.rescue.worker.saved_step import RankRow, SavedStep
from rdzv.rescue.worker.stores.slots.finding import Resumed
from rdzv.state import exchange
from rdzv.state.errors import reason


def step_of(path: str) -> int:
    """Return the step of a regular checkpoint; -1: it is not complete."""
    try:
        found = layouts.identify(Path(path))
        layouts.verify(found, None)
    except (Incomplete, OSError):
        log_swallowed()
        return -1
    return found.position.get("step", max(found.counters.values(), default=0))


def written_ns_of(path: str) -> int:
    """The time of a folder changes when it is copied, and that of its files need not."""
    with suppress(Incomplete, OSError):
        return layouts.identify(Path(path)).written_ns
    return 0


def checkpoints(fields: dict[str, Any], *, is_own: bool) -> list[Saved]:
    """Return the last regular checkpoints, back to the first one that is complete and finite."""
    found = []
    for it in reversed(fields.get("checkpoints", ())):
        path = it["path"]
        if _is_as_written(it) and (step := step_of(path)) >= 0:
            known = {"is_of_this_job": is_own, "is_finite": it["is_finite"], "place": os.path.dirname(path)}
            found.append(Saved(path=path, step=step, written_ns=written_ns_of(path), is_rescue=False, **known))
            if it["is_finite"]:
                break
    return found


def _is_as_written(checkpoint: dict[str, Any]) -> bool:
    """One that was written again, and not recorded, may be of another training, or may not be finite."""
    if checkpoint.get("proof"):
        return not proofs.is_replaced(checkpoint["path"], checkpoint["proof"])
    return checkpoint["stamp"] in (None, stamp_of(Path(checkpoint["path"])))


def lost_best(folder: Folder, fields: dict[str, Any], *, follows_repetition: bool) -> LostBest | None:
    """Return the best model that a training can no longer load. Raises OSError.

    A script may remove that file on purpose. So a missing one counts only if the training has loaded it, or if it
    `follows_repetition` of an earlier training, which may have removed it.
    """
    best = best_in(fields)
    loaded, written_ns = fields.get("loaded") or ("", 0)
    has_copy = bool(loaded) and any(place.status_of(folder.file(ending)) for ending in (".end", ".best"))
    if best is None:
        is_lost = loaded and written_ns_of(loaded) != written_ns
        return LostBest(loaded, sys.maxsize, has_copy) if is_lost else None
    is_missed = (loaded or follows_repetition) and not os.path.exists(best.path)
    is_lost = is_missed or proofs.is_replaced(best.path, best.proof)
    return LostBest(best.path, best.step, has_copy) if is_lost else None


def rescue(folder: Folder, owner: str) -> list[Saved]:
    """Return a survivor's file as a state to choose from, if it is readable. Raises OSError in an outage.

    Rank 0 calls this once it has recognised the training. A file of another `owner` is not this job's own.
    """
    path = folder.file(".pt")
    try:
        written_ns, saved = path.stat().st_mtime_ns, SavedStep.of(reading.load(path))
    except (FileNotFoundError, NotADirectoryError):
        log_swallowed()
        return []
    except Exception as error:
        if _is_outage(error):
            raise
        launcher_link.not_resumed(f"cannot read the rescue {path}, so it is not used: {reason(error)}")
        return []
    known: dict[str, Any] = {"is_of_this_job": saved.job == owner, "is_final": saved.is_final, "place": saved.place}
    return [Saved(path=str(path), step=int(saved.step), written_ns=written_ns, is_rescue=True, **known)]


def snapshot(found: Resumed, owner: str, fields: dict[str, Any], *, has_files: bool) -> list[Saved]:
    """Return the same for the snapshot that the ranks have found. `fields`: the index of its training."""
    saved = SavedStep.of(found.saved)
    is_final = saved.is_final or fields.get("last_point", sys.maxsize) <= saved.step
    known: dict[str, Any] = {"is_of_this_job": saved.job == owner, "is_final": is_final, "place": saved.place}
    known["unsaved_steps"] = saved.unsaved_steps
    known["is_exact"] = saved.size == exchange.size() and not _lacks_a_change(saved)
    return [
        Saved(
            path=str(found.files.path),
            step=saved.step,
            written_ns=found.written_ns() if has_files else 0,
            is_rescue=True,
            **known,
        )
    ]


def _lacks_a_change(saved: SavedStep) -> bool:
    left_out = RankRow.of(saved.ranks[0]).left_out or {}
    return any(LeftOut(*fields).has_changed for fields in left_out.values())


def is_whole(folder: Folder) -> bool:
    """Verify the checksums of a rescue's files, after rank 0 has chosen it. Raises OSError in an outage."""
    for path in filter(Path.exists, map(folder.file, (".pt", ".end"))):
        try:
            reading.verify(path)
        except Exception as error:
            if _is_outage(error):
                raise
            launcher_link.not_resumed(f"cannot read the rescue {path}, so it is not used: {reason(error)}")
            return False
    return True


def _is_outage(error: Exception) -> bool:
    """A damaged archive can also lead to a seek before its beginning."""
    return isinstance(error, OSError) and place.may_pass(error) and error.errno not in (None, errno.EINVAL)
