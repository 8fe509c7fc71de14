"""Write shards with their records to the bucket or the folder. All calls block, and raise OSError or Refused."""

from __future__ import annotations

import json
import os
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from rdzv.rescue.storage.core import copying, index
from rdzv.rescue.storage.core.label import Label
from rdzv.rescue.storage.core.owner import Owner
from rdzv.rescue.storage.mover.node import Node
from rdzv.rescue.storage.mover_calls import key_of
from rdzv.rescue.storage.places import shards
from rdzv.rescue.storage.places.body import Body
from rdzv.rescue.storage.places.bucket import Bucket
from rdzv.rescue.storage.places.bundle import Bundle, part_of, steps_of
from rdzv.rescue.storage.places.files import Files
from rdzv.rescue.storage.places.folder import Folder
from rdzv.rescue.storage.places.place import within
from rdzv.rescue.storage.places.shards import Copy, InSlot, Shard
from rdzv.rescue.storage.places.slots import Slot
from rdzv.rescue.storage.places.transfers import retried
from rdzv.state.errors import Refused
from rendezvousd.common.memory_file import memory_file

LOOK_MIN_S = 0.02  # between two looks for the records of the next steps
LOOK_SHARE = 0.25  # of the time since the write has begun
LOOKING_S = 900.0
FOLDER_S = 2.0  # that an upload waits for the folder


class Writer:
    """Writes shards of one training."""

    def __init__(
        self,
        node: Node,
        bucket: Bucket,
        stem: bytes,
        on_progress: Callable[[], None],
        *,
        is_local: bool = False,
        may_fill_disk: bool = False,
    ) -> None:
        self._node = node
        self._bucket = bucket
        self._stem = stem
        self._files = Files(
            os.fsdecode(stem), is_local=is_local, workers=node.copies.disk.workers, may_fill_disk=may_fill_disk
        )
        self._on_progress = on_progress

    def write(self, shard: InSlot) -> None:
        if not self._node.settings.bucket:
            self.write_to_folder(shard)
            return
        with self._adding_later_steps(shard.label, partial(self._bucket.add_steps, shard.label)):
            self._upload(shard, self._node.records_of(self._stem))

    def write_to_folder(self, shard: InSlot) -> None:
        with self._adding_later_steps(shard.label, partial(self._files.add_records, shard.label)):
            self._file(shard, self._node.records_of(self._stem))

    def salvage(self, step: int) -> int:
        """See `Salvage`. A node's own disk would be of no use to the next job."""
        key = key_of(self._files.training)
        copies = [copy for copy in self._node.copies.whole() if copy.label.training == key]
        name = copying.to_salvage((copy.label for copy in copies), step)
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
        records = self._node.bundles.best(copy.label.training, copy.label.ranks[0])
        if self._node.settings.bucket:
            self._upload(copy, records)
        elif not self._files.has(copy.label):
            with open(memory_file("rdzv-copy"), "rb") as file:
                slot = Slot(file.fileno())
                shards.write_to(slot.fd, copy, None, self._on_progress)
                slot.commit(self._in_folder(copy.label))
                self._file(InSlot(slot, copy.label), records)

    def _in_folder(self, label: Label) -> Label:
        return replace(label, training=self._files.training)

    def _file(self, shard: InSlot, of_node: Bundle) -> None:
        self._files.write(shard.slot, self._in_folder(shard.label), self._on_progress)
        with suppress(OSError):  # the resume then prints that it is not checked
            self._files.add_records(shard.label, steps_of(of_node, shard.label.ranks))

    def _newest_index(self, shard: Shard) -> bytes:
        """The script may have saved or ended since the copy."""
        found = Body.of(shard).index()
        self._node.clerk.settle(FOLDER_S)
        with suppress(Refused):
            found = index.newest([within(FOLDER_S, Folder(Path(self._files.training)).read), found])
        return json.dumps(found).encode()

    def _upload(self, shard: Shard, of_node: Bundle) -> None:
        settings = self._node.settings
        ranks = shard.label.ranks
        records = part_of(of_node, ranks)
        if 0 in ranks:
            records[".json"] = self._newest_index(shard)
            owner = Owner(job=self._node.seat.job_uid, lineage=settings.lineage, chain=settings.chain, run=settings.run)
            retried(lambda: self._bucket.index().announce(self._stem, owner))
        retried(lambda: self._bucket.write(shard, records, self._on_progress))

    @contextmanager
    def _adding_later_steps(self, shard: Label, add: Callable[[Mapping[str, bytes]], None]) -> Iterator[None]:
        """Let the record of the next step follow the shard that the block writes, once that step has ended."""
        node = self._node
        collector = node.collector(self._stem)
        collector.pin(shard.name.step)
        is_written = Future[bool]()

        def follow() -> None:
            began_at = time.monotonic()
            while node.collector(self._stem) is collector and (waited_s := time.monotonic() - began_at) < LOOKING_S:
                time.sleep(max(LOOK_MIN_S, LOOK_SHARE * waited_s))
                steps = steps_of(node.records_of(self._stem), shard.ranks)
                if collector.has_finished(shard.name.step + 1):
                    with suppress(OSError, Refused):  # the resume then says that it is not checked
                        if is_written.result():
                            add(steps)
                    return

        has_records = steps_of(node.records_of(self._stem), shard.ranks)
        if has_records and not collector.has_finished(shard.name.step + 1):
            threading.Thread(target=follow, daemon=True).start()
        try:
            yield
        except BaseException:
            is_written.set_result(False)
            raise
        is_written.set_result(True)
