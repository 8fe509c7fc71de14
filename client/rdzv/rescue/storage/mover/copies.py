"""The copies that a mover keeps of another node's shards. They give way before the node's own slots do."""

from __future__ import annotations

import math
import mmap
import threading
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress

from rdzv.rescue.storage.core.entries import Entry, State, entries_of
from rdzv.rescue.storage.core.label import Label, Name
from rdzv.rescue.storage.mover.on_disk import CopyDisk
from rdzv.rescue.storage.mover_calls import CHUNK_BYTES, NO_ROOM
from rdzv.rescue.storage.places import shards
from rdzv.rescue.storage.places.shards import Copy
from rdzv.rescue.worker.stores.slots import pace
from rdzv.state.errors import NoRoom, Refused
from rendezvousd.common import memory

COUNT_MAX = 512
SHORT_S = 20.0  # without copies in memory, after they have given way. The workers pause for longer


class Copies:
    """A `Place`, in which a training is named by its key. Any thread may call."""

    def __init__(self, own_bytes: Callable[[], int], free_bytes: Callable[[], int | None] = memory.free_bytes) -> None:
        """`own_bytes` returns the size of the node's own slots."""
        self.disk = CopyDisk()
        self._own_bytes = own_bytes
        self._free_bytes = free_bytes
        self._lock = threading.RLock()
        self._copies: list[Copy] = []
        self._short_until = -math.inf

    @property
    def size(self) -> int:
        """The bytes of memory that they take."""
        return sum(len(copy.memory) for copy in self._copies if not copy.is_on_disk)

    @property
    def uses_disk(self) -> bool:
        """Whether the job has too little memory for copies, also if its workers leave enough at the moment."""
        return any(copy.is_on_disk for copy in self._copies)

    def whole(self) -> list[Copy]:
        return [copy for copy in self._copies if copy.is_whole]

    def entries(self, training: str, whole: Collection[Name] = ()) -> list[Entry]:
        return entries_of(copy.label for copy in self._copies if copy.label.training == training)

    def mark(self, training: str, names: Collection[Name], state: State) -> None:
        if state in (State.ASIDE, State.VOID):
            self.delete(training, names)

    def delete(self, training: str, names: Collection[Name]) -> None:
        self.drop(lambda copy: copy.label.training == training and copy.label.name in names)

    def find(self, shard: Label) -> Copy | None:
        return next((copy for copy in self.whole() if shards.is_same(copy.label, shard)), None)

    @contextmanager
    def filling(
        self, shard: Label, keep: Collection[Name | None] | None = None, *, to_disk: bool = False
    ) -> Iterator[Copy]:
        """Yield an empty copy, which stays if the block fills it. Raises Refused and OSError.

        `keep`: the only other snapshots that are still needed. None: all, as in a hand-over. Only such a rare copy
        goes to the disk unasked, because the workers limit the wear by all others.
        """
        shards.require_valid(shard)
        new = None
        try:
            if not (to_disk and self.disk.is_usable):
                new = self._in_memory(shard, keep)
        except NoRoom:
            if keep is not None or not self.disk.is_usable:
                raise
        if new is None:
            self.make_room_for(shard, keep)
            new = self._on_disk(shard)
        try:
            yield new
            if new.is_dropped:
                raise Refused(NO_ROOM)
        finally:
            if not new.is_whole:
                self.drop(lambda copy: copy is new)

    def make_room_for(self, shard: Label, keep: Collection[Name | None] | None) -> None:
        if keep is not None:
            self._replace(shard, {shard.name, *keep})

    def add(self, copy: Copy) -> None:
        with self._lock:
            self._copies = [*self._copies, copy]

    def require_room(self, size: int) -> None:
        """Raises NoRoom unless the node can spare this many more bytes."""
        if time.monotonic() < self._short_until or len(self._copies) >= COUNT_MAX:
            raise NoRoom(NO_ROOM)
        free = self._free_bytes()
        if free is None:
            return
        unfilled = sum(copy.label.end for copy in self._copies if not copy.is_whole and not copy.is_on_disk)
        total = self.size + size
        if free - unfilled - size < max(total, 1.2 * self._reserve(total)):
            raise NoRoom(NO_ROOM)

    def drop(self, is_useless: Callable[[Copy], bool]) -> None:
        with self._lock:
            for copy in filter(is_useless, self._copies):
                copy.is_dropped = True
            self._copies = [copy for copy in self._copies if not copy.is_dropped]

    def give_way(self) -> None:
        """Free all copies, and accept none for a while."""
        self._short_until = time.monotonic() + SHORT_S
        self.drop(lambda copy: not copy.is_on_disk)

    def watch_memory(self, workers: int) -> float:
        """Give way if the node is short of memory. Return the seconds until the next call."""
        free = self._free_bytes() if self.size else None
        if free is None:
            return 0.5
        spare = free - self._reserve(self.size)
        if spare < 0:
            self.give_way()
        return pace.look_again_s(int(spare), max(1, workers))

    def watch_disk(self) -> None:
        """Free the oldest snapshot on the disk, if the script's checkpoints need its room."""
        on_disk = (copy.label for copy in self._copies if copy.is_on_disk)
        oldest = min(on_disk, key=lambda shard: shard.name, default=None)
        with suppress(OSError):
            if oldest is not None and self.disk.spare_bytes(oldest) < 0:
                self.drop(lambda copy: copy.is_on_disk and copy.label.name == oldest.name)

    def _in_memory(self, shard: Label, keep: Collection[Name | None] | None) -> Copy:
        with self._lock:
            reused = None if keep is None else self._replace(shard, {shard.name, *keep})
            if reused is None:
                self.require_room(shard.end)
            # The margin lets a later copy with a larger small state use the same memory.
            new = Copy(shard, mmap.mmap(-1, shard.end + CHUNK_BYTES) if reused is None else reused)
            self.add(new)
        return new

    def _on_disk(self, shard: Label) -> Copy:
        if len(self._copies) >= COUNT_MAX:
            raise NoRoom(NO_ROOM)
        try:
            new = self.disk.empty_copy(shard)
        except OSError as error:
            raise Refused(f"it cannot write to its disk: {error.strerror}") from None
        self.add(new)
        return new

    def _reserve(self, size: int) -> float:
        """Return more than the free memory at which the workers free their slots, which may not all be filled yet."""
        return 1.25 * pace.reserve(max(self._own_bytes(), (pace.SLOTS_WITH_PARTNER + 1) * size // 2))

    def _replace(self, shard: Label, keep: Collection[Name | None]) -> mmap.mmap | None:
        """Drop the copies that this shard makes useless. Return the memory of one, because new pages are costly.

        The other shards of its round stay until their own successors arrive.
        """

        def is_replaced(copy: Copy) -> bool:
            is_sibling = copy.label.name.round_token == shard.name.round_token and set(copy.label.ranks).isdisjoint(
                shard.ranks
            )
            return copy.label.name not in keep and not is_sibling

        memories = [copy.memory for copy in self.whole() if is_replaced(copy) and not copy.is_on_disk]
        self.drop(is_replaced)
        return next((found for found in memories if 0 <= len(found) - shard.end <= 2 * CHUNK_BYTES), None)
