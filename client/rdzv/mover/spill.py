"""Move the partners' snapshots to a disk, because the workers need all memory to start.

They cannot just be freed. The round may resume from them, and a host may die before it has made a step. A file has no
name, so it ends with its copy. The kernel takes its pages back whenever it needs them.
"""

from __future__ import annotations

import mmap
import os
import shutil
import tempfile
from collections.abc import Callable

from rdzv.mover.node import Node
from rdzv.rescue.catalogue.core.retention import room_needed
from rdzv.rescue.catalogue.places import shards
from rdzv.rescue.catalogue.places.shards import Copy, Shard
from rdzv.state.errors import Refused


def spill(node: Node, folder: str, on_progress: Callable[[], None]) -> None:
    """Raises OSError and Refused. The copies leave the memory in any case.

    The launcher frees the slots next, and writes only their newest snapshot. So this also takes the node's own shards.
    """
    copies = node.copies.whole()
    names = {copy.label.name for copy in copies} | node.sent
    own = {shard.label: shard for shard in node.in_slots() if shard.label.name in names}
    wanted: list[Shard] = [copy for copy in copies if not copy.is_on_disk]
    wanted += [shard for shard in own.values() if node.copies.find(shard.label) is None]
    try:
        for shard in sorted(wanted, key=lambda shard: shard.label.name):  # the oldest is surely complete
            node.copies.add(_on_disk(shard, folder, on_progress))
    finally:
        node.copies.drop(lambda copy: not copy.is_on_disk)


def _on_disk(shard: Shard, folder: str, on_progress: Callable[[], None]) -> Copy:
    if shutil.disk_usage(folder).free < room_needed(shard.label.snapshot_bytes):
        raise Refused("it must keep room for checkpoints")
    checksums = []
    with tempfile.TemporaryFile(dir=folder) as file:
        for chunk, checksum in shard.read(shards.chunks_in(shard.label)):
            on_progress()
            file.write(chunk)
            checksums.append(checksum)
        file.flush()
        os.fsync(file.fileno())
        copy = Copy(shard.label, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ), is_on_disk=True)
    copy.checksums = checksums
    return copy
