"""Write a slot to the shared folder in the background, so that a snapshot outlives its host."""

from __future__ import annotations

import math
import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from rdzv.rescue import job, launcher_link
from rdzv.rescue.stores.slots import pace
from rdzv.rescue.stores.slots.files import Files
from rdzv.rescue.stores.slots.image import Image
from rdzv.rescue.stores.slots.label import Label, Name
from rdzv.rescue.stores.slots.slots import IN_USE, Slot
from rdzv.state.errors import Refused, reason
from rendezvousd.common.text import size_text


class Writes:
    """The writes of one rank, one at a time. Their threads do not keep a process alive whose folder hangs."""

    def __init__(self, files: Files, rank: int) -> None:
        self._files, self._rank = files, rank
        self._thread: threading.Thread | None = None
        self._rests_until = -math.inf
        self.due_at = time.monotonic()  # of the last write; the interval counts from there
        self.problem, self.took_s = "", 0.0  # of the last write
        self._printed_s = math.nan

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

    def rest(self, label: Label, took_s: float, *, has_failed: bool, is_needed: bool) -> None:
        """Pause after a write that has taken this long on the slowest rank. A line names the first pause, and one that
        has doubled or halved, if the job needs these writes to survive a host."""
        if (rest_s := job.present().write_interval_s) is None:
            rest_s = pace.rest_s(took_s, int(os.environ.get("GROUP_WORLD_SIZE", "1")))
        self._rests_until = time.monotonic() + max(rest_s, pace.RETRY_S) if has_failed else self.due_at + rest_s
        if is_needed and not has_failed and not self._printed_s / 2 <= rest_s <= 2 * self._printed_s:
            self._printed_s, every_s = rest_s, max(rest_s, took_s)
            launcher_link.log_on_rank_0(
                f"a snapshot of {size_text(label.snapshot_bytes)} is written every {_duration(every_s)}, so a "
                f"host that dies with the only copy of a shard costs up to {_duration(every_s + took_s)} "
                "(--rescue-write-interval)"
            )

    def tidy(self, name: Name, *, is_complete: bool) -> None:
        """Remove what the write of this snapshot has made useless, after it has ended on all ranks."""
        if self._files.is_tidied_by(self._rank):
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
            _require_finite(slot, label)  # or it would replace the last good snapshot
            self._files.write(slot, label)
        except Exception as error:  # noqa: BLE001  the other ranks must learn of any failure
            self.problem = reason(error)
        self.took_s = time.monotonic() - began_at


def _require_finite(slot: Slot, label: Label) -> None:
    """Raises Refused. The slot may be freed between two tensors."""

    @contextmanager
    def reading() -> Iterator[None]:
        with IN_USE:
            if slot.label() != label:
                raise Refused("its slot has been freed")
            yield

    with reading():
        image = Image(slot.fd, label)
    image.require_finite(reading)


def _duration(seconds: float) -> str:
    return f"{seconds:.0f} s" if seconds < 120 else f"{seconds / 60:.0f} min"
