"""Copies in the file system of the rescue's folder, for a node that is short of memory.

The kernel takes their pages back whenever it needs them. All calls raise OSError and Refused.
"""

from __future__ import annotations

import mmap
import os
import tempfile
import zlib
from collections.abc import Callable
from dataclasses import replace

from rdzv.rescue.storage.core.label import HEAD, Label
from rdzv.rescue.storage.core.retention import SPARE_BYTES, SPARED_CHECKPOINTS, Medium, part_bytes
from rdzv.rescue.storage.places import media, quota, shards
from rdzv.rescue.storage.places.files import Files, label_at
from rdzv.rescue.storage.places.shards import Copy
from rdzv.state.errors import Refused


class CopyDisk:
    """The disk of the job's last training."""

    def __init__(self) -> None:
        self.training = ""
        self.workers = 1  # of this node

    @property
    def is_usable(self) -> bool:
        return bool(self.training) and media.medium_of(self.training) is Medium.DISK

    def spare_bytes(self, shard: Label) -> int:
        """Return the room that the checkpoints of a training with such shards do not need."""
        part = part_bytes(shard, self.workers, media.medium_of(self.training))
        return quota.free_bytes(media.existing_folder(self.training)) - SPARED_CHECKPOINTS * part - SPARE_BYTES

    def empty_copy(self, shard: Label) -> Copy:
        """Its file has no name, so it ends with the copy, also if the mover is killed."""
        if self.spare_bytes(shard) < shard.end:
            raise Refused("its disk must keep room for checkpoints")
        with tempfile.TemporaryFile(dir=media.existing_folder(self.training)) as file:
            os.posix_fallocate(file.fileno(), 0, shard.end)
            return Copy(shard, mmap.mmap(file.fileno(), 0), is_on_disk=True)


def of_own_file(files: Files, shard: Label, on_progress: Callable[[], None]) -> Copy:
    """Return a shard that this node has written. It stays readable when a later snapshot replaces its file."""
    with files.of(shard).open("rb") as file:
        written = label_at(file.fileno(), shard)
        # Another replica may have written it, with other offsets.
        shard = replace(written, training=shard.training, checksum=shard.checksum)
        copy = Copy(shard, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ), is_on_disk=True, offset=HEAD)
    checksum = 0
    for number in shards.chunks_in(shard):
        on_progress()
        chunk = copy.view(number)
        copy.checksums.append(shards.checksum_of(chunk))
        checksum = zlib.crc32(chunk, checksum)
    if checksum != written.checksum:
        raise Refused(f"the checksum of {files.of(shard)} is wrong")
    return copy
