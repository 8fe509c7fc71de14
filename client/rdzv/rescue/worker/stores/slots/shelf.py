"""The slots of one rank, by the numbers that the plan has for them."""

from __future__ import annotations

import os
import time
from collections.abc import Container, Sequence
from dataclasses import replace
from functools import partial

from rdzv.rescue.storage.core.label import Label
from rdzv.rescue.storage.places.slots import Slot
from rdzv.rescue.worker.stores.slots import pace, pressure
from rdzv.rescue.worker.stores.slots.copier import Copier, Mark
from rdzv.rescue.worker.stores.slots.parts import ShardTensors
from rdzv.rescue.worker.stores.slots.tail import Tail
from rendezvousd.common.text import size_text


class Shelf:
    """Fills, erases and frees slots, and measures how many fit. It decides nothing, and knows no other rank.

    One thread at a time may call it. Its own thread frees all slots when the script needs their memory.
    """

    def __init__(self, slots: Sequence[Slot], parts: ShardTensors, *, first: Sequence[int | None]) -> None:
        """`first`: the slots that get the numbers from 0 on; None: any. Others with memory follow."""
        rest = [index for index in range(len(slots)) if index not in first]
        rest.sort(key=lambda index: not slots[index].allocated_bytes)
        order = [rest.pop(0) if index is None else index for index in first[: len(slots)]] + rest
        self.slots = [slots[index] for index in order]
        self.labels: dict[int, Label] = {}  # of this round's copies, by slot
        self.copier = Copier(parts)
        self.fitting: int | None = None  # the number of slots; None: it is not measured yet
        self.lack = ""  # why none fit
        self._ceiling = min(len(slots), pace.SLOTS_MAX)  # until the next pause is over
        self._slot_count = 0  # of the last `keep_only`
        self._pause_s = pace.REGROW_S
        self._measures_at: float | None = None  # again
        self._parts = parts
        self._earlier = set(range(len(slots)))  # they may have the shards of an earlier round
        self.memory = pressure.MemoryWatch(slots, partial(self.copier.slots.give_way, slots))

    @property
    def has_given_way(self) -> bool:
        return self.copier.slots.have_given_way

    @property
    def usable(self) -> int:
        return self._ceiling if self.fitting is None else self.fitting

    def measure(self, wanted: int, *, has_partner: bool, fewest: int) -> int:
        """Return how many of the wanted slots fit. The first call must come when a step has taken its memory.

        Those that do not fit, or have given way, are tried again after growing pauses.
        """
        wanted = min(wanted, len(self.slots))
        is_first = self._measures_at is None
        if self.fitting is not None:
            self.fitting = min(self.fitting, wanted)
            if self.fitting == wanted or time.monotonic() < (self._measures_at or 0):
                return self.fitting
            self._ceiling = wanted
            self._pause_s = min(2 * self._pause_s, pace.REGROW_MAX_S)
        shard_bytes = self._parts.expected_bytes()
        of_node = self.memory.workers * shard_bytes
        room = self.memory.room(is_first=is_first)
        count = pace.slots_that_fit(of_node, room, min(wanted, self._ceiling), has_partner=has_partner, fewest=fewest)
        self.fitting = max(count, self.fitting or 0)
        self._measures_at = time.monotonic() + self._pause_s
        self.memory.guard(self.fitting * shard_bytes)
        spare = f"can spare {size_text(int(room))}" if 0 < room < fewest * of_node else "has run short of memory"
        copies = "one copy of a node's shards takes" if fewest == 1 else "two copies of a node's shards take"
        self.lack = f"{copies} {size_text(fewest * of_node)}, and the node {spare}"
        return self.fitting

    def limit(self, count: int) -> None:
        """Use no more slots until the end of a pause."""
        self._ceiling = count
        self._measures_at = time.monotonic() + self._pause_s
        if self.fitting is not None:
            self.fitting = min(self.fitting, count)

    def has_overwritten(self, slot: int, boundary: int) -> bool:
        label = self.labels.get(slot)
        return (label is None or label.name.number != boundary) if boundary else slot not in self._earlier

    def fill(self, slot: int, mark: Mark, tail: Tail, label: Label) -> bool:
        """Copy a shard. Return False if its tensors have changed, or the slots have given way. Raises OSError and
        Refused."""
        self._earlier.discard(slot)
        self.labels.pop(slot, None)
        filled = self.copier.copy(mark, tail, self.slots[slot], label)
        if filled is not None:
            self.labels[slot] = filled
        return filled is not None

    def confirm(self, slot: int, ranks: tuple[int, ...], rows: bytes) -> None:
        """Replace a provisional label with one for these replicas, and attach the rows of the others.

        The rows go behind the shard, so that a kill at any moment leaves a valid one. Raises OSError.
        """
        old = self.labels[slot]
        new = replace(old, ranks=ranks, seal=None, is_portable=self._parts.is_portable)
        new = self.labels[slot] = replace(new, rows_at=old.end if rows else 0, end=old.end + len(rows))
        with self.copier.slots.lock:
            if self.has_given_way or self._parts.is_odd:
                self.slots[slot].erase()
                return
            os.pwrite(self.slots[slot].fd, rows, old.end)
            self.slots[slot].commit(new)

    def keep_only(self, boundaries: Container[int], slot_count: int) -> None:
        """Erase all other copies, and free their slots beyond this count. The boundary 0 stands for earlier rounds.

        A launcher promises all that its slots have, and the next round would consider it.
        """
        unused = {slot for slot, label in self.labels.copy().items() if label.name.number not in boundaries}
        if 0 not in boundaries:
            unused |= self._earlier
        if slot_count < self._slot_count:
            unused |= set(range(slot_count, self._slot_count)) - self._earlier - self.labels.keys()
        self._slot_count = slot_count
        self._earlier -= unused
        for slot in unused:
            self.labels.pop(slot, None)
            if slot < slot_count:
                self.slots[slot].erase()
            elif self.slots[slot].allocated_bytes:
                self.copier.slots.release([self.slots[slot]])

    def free(self) -> None:
        """Give the memory of all slots back. The next copy measures again."""
        self.copier.slots.release(self.slots)
        self.copier.slots.have_given_way = False
        self.labels.clear()
        self.fitting = None
