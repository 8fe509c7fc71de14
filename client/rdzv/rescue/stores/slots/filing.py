"""Write a slot to the folder through the node's mover.

A process whose write hangs may not be able to exit, and a worker would then keep its GPU.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable

from rdzv.compat.swallowed import suppress
from rdzv.rescue.catalogue.core.label import Label
from rdzv.rescue.catalogue.mover_calls import Door, NoMover, Write, keyed
from rdzv.rescue.catalogue.places.files import Files
from rdzv.rescue.catalogue.places.slots import Slot


def write(
    door: Door | None, files: Files, slot: Slot, shard: Label, on_progress: Callable[[], None] = lambda: None
) -> float:
    """Return the seconds of the write, without those of a mover's start. Raises Refused and OSError.

    This process writes by itself if the mover dies, or if there is none.
    """
    if door is not None:
        request = Write(stem=os.fsencode(files.training), shard=keyed(shard), to_folder=True)
        with suppress(NoMover):
            return door.call(request, [slot.fd], on_progress=on_progress)
    began_at = time.monotonic()
    files.write(slot, shard, on_progress)
    return time.monotonic() - began_at
