"""Let a trainer write its own checkpoint of the restored step, for `--rescue-export`."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from pathlib import Path

from rdzv.api import reporting
from rdzv.compat.swallowed import suppress
from rdzv.rescue.worker import job, launcher_link, messages
from rdzv.rescue.worker.files.places import is_first_on_node
from rdzv.state.exchange import Exchange


def write(ranks: Exchange, name: str, save: Callable[[Path], object]) -> None:
    """Publish a checkpoint under this name. `save` writes it to a path with the same name. All ranks call this."""
    present = job.present()
    target = Path(present.export, name)
    partial = target.with_name(f".partial-{job.tag_of(present.uid)}")
    if ranks.any(os.path.lexists(target)):
        launcher_link.refuse(f"{target} exists")
    try:
        partial.mkdir(parents=True, exist_ok=True)
        with reporting.phase("checkpoint"):
            save(partial / name)
        ranks.barrier()
        if is_first_on_node():
            with suppress(FileNotFoundError):  # another node was quicker, or this disk has no part of it
                (partial / name).rename(target)
        if not ranks.any(os.path.lexists(target)):
            launcher_link.refuse(f"the trainer has not written {name}")
    finally:
        shutil.rmtree(partial, ignore_errors=True)
    launcher_link.send(messages.Exported(str(target)))
