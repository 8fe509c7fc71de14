"""Name the rescue of an earlier job beside which a training starts afresh. Rank 0 does this."""

from __future__ import annotations

import os
import shlex
from collections.abc import Sequence
from pathlib import Path

from rdzv.compat.swallowed import suppress
from rdzv.rescue.storage.core.owner import Owner
from rdzv.rescue.storage.places import disk, nearby
from rdzv.rescue.storage.places.folder import Folder, stamp_of
from rdzv.rescue.storage.places.place import within
from rdzv.rescue.worker import job, launcher_link
from rdzv.state.errors import Refused
from rendezvousd.common.durations import age_text

SEARCH_S = 3.0  # all ranks wait for what is only a hint


def missed_by_latest() -> list[Path]:
    """Return the trainings of this command in other output folders, if `--rescue-from=latest` has found none.

    No index lists those of a job that did not have this option itself.
    """
    present = job.present()
    if not present.takes_latest or present.trainings:
        return []

    def search() -> list[Path]:
        folders = nearby.trainings_near(Path(present.directory or os.getcwd()))
        owners = {folder.stem: Owner.of(folder.read()) for folder in folders}
        chain = Owner.of(present.owner).chain
        return [stem for stem, owner in owners.items() if owner.chain == chain and owner.job != present.uid]

    with suppress(OSError, Refused):
        return within(SEARCH_S, search)
    return []


def name_furthest(stems: Sequence[Path], own: Folder, does: str, advice: str) -> bool:
    """Print the furthest step of these trainings, and return whether there is one.

    `own`: this training, whose record has just been written. `does`: what the script does instead. `advice`: how the
    script itself could ask for the rescue; empty: it cannot.
    """
    folders = [folder for stem in stems for folder in (Folder(stem), disk.aside_of(Folder(stem)))]
    steps = []
    for folder in folders:
        with suppress(OSError):
            if (found := disk.step_in(folder)) is not None:
                steps.append((found, folder.stem))
    if not steps:
        return False
    furthest, stem = max(steps)
    now = stamp_of(own.file(".json"))  # the clock of the file server
    age = "" if now is None else f" {age_text((now[0] - furthest.written_ns) / 1e9)} ago"
    parts = (
        f"the script {does}, so the rescue of step {furthest.step} is not used",
        f"another job has saved it{age}, and it is kept",
        advice,
        f"to continue it, add --rescue-from={shlex.quote(str(stem))}",
    )
    launcher_link.not_resumed("; ".join(filter(None, parts)))
    return True
