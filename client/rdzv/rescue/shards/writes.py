"""Write a slot to the shared folder in the background, so that a snapshot outlives its host."""

from __future__ import annotations

import math
import threading
import time

from rdzv.rescue.shards import pace
from rdzv.rescue.shards.files import Files
from rdzv.rescue.shards.image import Image
from rdzv.rescue.shards.label import Label, Name
from rdzv.rescue.shards.slots import Slot
from rdzv.state.errors import reason


class Writes:
    """The writes of one rank, one at a time. Their threads do not keep a process alive whose folder hangs."""

    def __init__(self, files: Files, rank: int) -> None:
        self._files, self._rank = files, rank
        self._thread: threading.Thread | None = None
        self._rests_until = -math.inf
        self.problem = ""  # of the last write

    @property
    def is_busy(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    @property
    def is_resting(self) -> bool:
        return time.monotonic() < self._rests_until

    def begin(self, slot: Slot, label: Label) -> None:
        """Of several replicas, the first one writes."""
        self.problem = ""
        if label.ranks[0] == self._rank:
            self._start(threading.Thread(target=self._write, args=(slot, label)))

    def tidy(self, name: Name, *, is_complete: bool) -> None:
        """Remove what the write of this snapshot has made useless, after it has ended on all ranks."""
        if self._rank == 0:
            remove = self._files.remove_before if is_complete else self._files.discard
            self._start(threading.Thread(target=remove, args=(name,)))

    def wait(self) -> None:
        if self._thread is not None:
            self._thread.join()

    def _start(self, thread: threading.Thread) -> None:
        self._thread, thread.name, thread.daemon = thread, "rdzv-shard-write", True
        thread.start()

    def _write(self, slot: Slot, label: Label) -> None:
        began_at = time.monotonic()
        try:
            Image(slot.fd, label).require_finite()  # or it would replace the last good snapshot
            self._files.write(slot, label)
        except Exception as error:  # noqa: BLE001  the other ranks must learn of any failure
            self.problem = reason(error)
        self._rests_until = time.monotonic() + pace.rest_s(time.monotonic() - began_at, has_failed=bool(self.problem))
