"""Write shards to the job's bucket, or else to its folder. All calls block, and raise OSError or Refused."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import replace

from rdzv.mover.node import Node
from rdzv.mover.records import files_of
from rdzv.rescue.catalogue.core.label import Label
from rdzv.rescue.catalogue.mover_calls import StoredTraining, key_of
from rdzv.rescue.catalogue.places import shards
from rdzv.rescue.catalogue.places.bucket import Bucket
from rdzv.rescue.catalogue.places.bundle import Bundle
from rdzv.rescue.catalogue.places.files import Files
from rdzv.rescue.catalogue.places.shards import Copy, InSlot, Shard
from rdzv.rescue.catalogue.places.slots import Slot
from rendezvousd.common.memory_file import memory_file


class Writer:
    """Writes shards of one training."""

    def __init__(self, node: Node, bucket: Bucket, stem: bytes, on_progress: Callable[[], None]) -> None:
        self._node = node
        self._bucket = bucket
        self._stem = stem
        self._files = Files(os.fsdecode(stem))
        self._on_progress = on_progress

    def write(self, shard: InSlot) -> None:
        if self._node.settings.bucket:
            self._node.collector(self._stem).pin(shard.label.name.step)
            self._upload(shard, self._node.records_of(self._stem))
        else:
            self.write_to_folder(shard)

    def write_to_folder(self, shard: InSlot) -> None:
        self._files.write(shard.slot, self._in_folder(shard.label), self._on_progress)

    def salvage(self, step: int) -> int:
        """See `Salvage`. A node's own disk would be of no use to the next job."""
        key = key_of(self._files.training)
        copies = [copy for copy in self._node.copies.whole() if copy.label.training == key]
        name = max((copy.label.name for copy in copies if copy.label.name.step == step), default=None)
        if name is None or (key in self._node.unshared and not self._node.settings.bucket):
            return 0
        size = 0
        for shard in self._node.in_slots():
            if shard.label.name == name:
                self.write(shard)
                size += shard.label.end
        for copy in copies:  # last, because a node that lives has written these by then
            if copy.label.name == name:
                self._write_copy(copy)
                size += copy.label.end
        return size

    def _write_copy(self, copy: Copy) -> None:
        if self._node.settings.bucket:
            self._upload(copy, self._node.bundles.best(copy.label.training, copy.label.ranks[0]))
        elif not self._files.has(copy.label):
            with open(memory_file("rdzv-copy"), "rb") as file:
                slot = Slot(file.fileno())
                shards.write_to(slot.fd, copy, None, self._on_progress)
                slot.commit(self._in_folder(copy.label))
                self.write(InSlot(slot, copy.label))

    def _in_folder(self, label: Label) -> Label:
        return replace(label, training=self._files.training)

    def _upload(self, shard: Shard, of_node: Bundle) -> None:
        """The records have no files if the nodes share their folder, which may still end with them."""
        settings = self._node.settings
        ranks = shard.label.ranks
        if 0 in ranks:
            job = self._node.seat.job_uid
            self._bucket.announce(
                StoredTraining(stem=self._stem, job=job, lineage=settings.lineage, chain=settings.chain)
            )
        records = of_node.part(ranks)
        for ending, path in files_of(self._files.training, ranks).items():
            if ending not in records.index:
                records.add(ending, path.read_bytes())
        self._bucket.write(shard, records, self._on_progress)
