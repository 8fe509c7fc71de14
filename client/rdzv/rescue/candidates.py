"""Read the checkpoints, the rescue and the snapshot among which a resume chooses."""

from __future__ import annotations

import errno
import os
import sys
from pathlib import Path
from typing import Any

from rdzv.checkpoints import layouts
from rdzv.checkpoints.files import Incomplete
from rdzv.compat.swallowed import log_swallowed
from rdzv.rescue import launcher_link
from rdzv.rescue.catalogue.core.requests import Saved
from rdzv.rescue.catalogue.places import place
from rdzv.rescue.catalogue.places.folder import Folder, stamp_of
from rdzv.rescue.files import reading
from rdzv.rescue.identity.record import checkpoints_in
from rdzv.rescue.saved_step import SavedStep
from rdzv.rescue.stores.slots.finding import Resumed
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
    try:
        return layouts.identify(Path(path)).written_ns
    except (Incomplete, OSError):
        log_swallowed()
        return 0


def checkpoints(fields: dict[str, Any], *, is_own: bool) -> list[Saved]:
    """Return the last regular checkpoints, back to the first one that is complete and finite."""
    found = []
    for it in reversed(checkpoints_in(fields)):
        path = it["path"]
        # A file that was written again, and not recorded, may not be finite.
        if (it["stamp"] is None or it["stamp"] == stamp_of(Path(path))) and (step := step_of(path)) >= 0:
            known = {"is_of_this_job": is_own, "is_finite": it["is_finite"], "place": os.path.dirname(path)}
            found.append(Saved(path=path, step=step, written_ns=written_ns_of(path), is_rescue=False, **known))
            if it["is_finite"]:
                break
    return found


def rescue(folder: Folder, owner: str) -> list[Saved]:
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
    saved, (loaded, written_ns) = SavedStep.of(found.saved), fields.get("loaded") or ("", 0)
    if saved.is_final and loaded and written_ns_of(loaded) != written_ns:
        launcher_link.not_resumed(
            f"this training had ended with the weights in {loaded}, which have been replaced since"
        )
        return []
    is_final = saved.is_final or fields.get("last_point", sys.maxsize) <= saved.step
    known: dict[str, Any] = {"is_of_this_job": saved.job == owner, "is_final": is_final, "place": saved.place}
    known["unsaved_steps"] = saved.unsaved_steps
    return [
        Saved(
            path=str(found.files.path),
            step=saved.step,
            written_ns=found.written_ns() if has_files else 0,
            is_rescue=True,
            **known,
        )
    ]


def is_whole(folder: Folder) -> bool:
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
