"""Write a slot to the folder through the node's mover.

A process whose write hangs may not be able to exit, and a worker would then keep its GPU.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable

from rdzv.compat.swallowed import suppress
from rdzv.rescue.storage import keeping, posting
from rdzv.rescue.storage.core.label import Label, Name
from rdzv.rescue.storage.core.retention import Medium
from rdzv.rescue.storage.mover_calls import LISTING_S, TRANSFER_S, Door, NoMover, Tidy, Write, key_of, keyed
from rdzv.rescue.storage.places import media
from rdzv.rescue.storage.places.disk import Disk
from rdzv.rescue.storage.places.files import Files
from rdzv.rescue.storage.places.slots import Slot
from rdzv.rescue.worker import job

FLUSH_BYTES_A_S = 5e6  # for each of a node's shards. The last flush reports no progress


def write(
    door: Door | None, files: Files, slot: Slot, shard: Label, on_progress: Callable[[], None] = lambda: None
) -> float:
    """Return the seconds of the write, without those of a mover's start. Raises Refused and OSError.

    This process writes by itself if the mover dies, or if there is none.
    """
    if door is not None:
        request = Write(
            stem=os.fsencode(files.training),
            shard=keyed(shard),
            to_folder=True,
            is_local=files.is_local,
            may_fill_disk=files.may_fill_disk,
        )
        with suppress(NoMover):
            return door.call(
                request, [slot.fd], stall_s=TRANSFER_S + shard.end / FLUSH_BYTES_A_S, on_progress=on_progress
            )
    began_at = time.monotonic()
    files.write(slot, shard, on_progress)
    return time.monotonic() - began_at


def tidy(
    files: Files, name: Name, *, is_complete: bool, whole: list[Name], with_bucket: bool, keeps_spare: bool = True
) -> None:
    """See `keeping.after_write`. Raises Refused and OSError."""
    key = key_of(files.training) if with_bucket else ""
    keeps_spare &= not job.present().bucket and media.medium_of(files.training) is not Medium.SCRATCH
    with suppress(OSError):
        keeps_spare = keeps_spare and not files.is_over_quota()
    request = Tidy(
        training=key,
        stem=os.fsencode(files.training),
        name=name,
        is_complete=is_complete,
        whole=whole,
        keeps_spare=keeps_spare,
    )
    door = posting.door() if with_bucket else posting.clerk()
    if door is not None:
        with suppress(NoMover):
            door.call(request, stall_s=LISTING_S)
            return
    keeping.after_write(Disk(), files.training, name, is_complete=is_complete, whole=whole, keeps_spare=keeps_spare)
