"""Move the partners' snapshots to a disk, because the workers need all memory to start.

They cannot just be freed. The round may resume from them, and a host may die before it has made a step.
"""

from __future__ import annotations

from collections.abc import Callable

from rdzv.rescue.storage.mover.node import Node
from rdzv.rescue.storage.mover.on_disk import CopyDisk
from rdzv.rescue.storage.places import shards
from rdzv.rescue.storage.places.shards import Copy, Shard

FLUSHED_CHUNKS = 64


def spill(node: Node, on_progress: Callable[[], None]) -> None:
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
            node.copies.add(_on_disk(shard, node.copies.disk, on_progress))
    finally:
        node.copies.drop(lambda copy: not copy.is_on_disk)


def _on_disk(shard: Shard, disk: CopyDisk, on_progress: Callable[[], None]) -> Copy:
    copy = disk.empty_copy(shard.label)
    copy.is_inherited = isinstance(shard, Copy) and shard.is_inherited
    for number, (chunk, checksum) in enumerate(shard.read(shards.chunks_in(shard.label))):
        on_progress()
        copy.view(number)[:] = chunk
        copy.checksums.append(checksum)
        if number % FLUSHED_CHUNKS == 0 or copy.is_whole:
            copy.memory.flush()  # the kernel cannot take a dirty page at once
    return copy
