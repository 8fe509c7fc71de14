"""What the threads of a mover share."""

from __future__ import annotations

import os
import threading

from rdzv.rescue.storage.core.label import Label, Name
from rdzv.rescue.storage.errands import Append, Errand
from rdzv.rescue.storage.mover.clerk import Clerk
from rdzv.rescue.storage.mover.copies import Copies
from rdzv.rescue.storage.mover.handshake import Handshakes
from rdzv.rescue.storage.mover.records import Bundles, Collector
from rdzv.rescue.storage.mover.settings import Settings
from rdzv.rescue.storage.mover_calls import Enter, RecordsLabel, key_of, keyed
from rdzv.rescue.storage.places import shards
from rdzv.rescue.storage.places.bundle import DOUBTS, Bundle
from rdzv.rescue.storage.places.shards import InSlot, Shard
from rdzv.rescue.storage.places.slots import Slot
from rdzv.state.errors import Refused
from rendezvousd.common.partners import Peer


class Node:
    """The present round, and the shards and records that are on this node."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.handshakes = Handshakes(uses_tls=settings.uses_tls)
        self.seat = Enter()
        self.copies = Copies(lambda: sum(slot.allocated_bytes for slot in self._slots))
        self.bundles = Bundles()
        self.clerk = Clerk()
        self.unshared: set[str] = set()  # the keys of the trainings whose nodes share no folder
        self.sent: set[Name | None] = set()  # the snapshots that the partner may have
        self.has_left = False
        self._slots: list[Slot] = []
        self._step_files: dict[int, int] = {}  # by local rank
        self._collectors: dict[bytes, Collector] = {}  # of the last round in which the node had a seat
        self._changed = threading.Condition()

    @property
    def key(self) -> bytes:
        """The key of the present round. Empty: there is none."""
        partners = self.seat.partners
        return b"" if partners is None else partners.key

    def require_staying(self) -> None:
        """Raises Refused."""
        if self.has_left or self.seat.is_leaving:
            raise Refused("it leaves too")

    def is_own(self, peer: Peer) -> bool:
        partners = self.seat.partners
        return partners is not None and partners.own == peer

    def attach(self, local_rank: int, fds: list[int]) -> None:
        """See `Attach`. The caller keeps its descriptors."""
        if local_rank not in self._step_files:
            steps, *slots = map(os.dup, fds)
            self._step_files = {**self._step_files, local_rank: steps}
            self._slots = [*self._slots, *map(Slot, slots)]

    def enter(self, seat: Enter) -> None:
        with self._changed:
            if seat.round_uid != self.seat.round_uid and seat.workers:
                self._collectors = {}
                self.clerk.begin_round()
            self.seat = seat
            self.copies.disk.training = os.fsdecode(seat.last_training) or self.copies.disk.training
            self.copies.disk.workers = seat.workers or self.copies.disk.workers
            self._changed.notify_all()

    def await_round(self, number: int, seconds: float) -> None:
        """Raises Refused if the launcher does not announce this round in time."""
        with self._changed:
            if not self._changed.wait_for(lambda: self.seat.round >= number, seconds):
                raise Refused("the node's mover does not know this round")

    def in_slots(self) -> list[InSlot]:
        found = ((slot, slot.label()) for slot in self._slots)
        return [InSlot(slot, keyed(label)) for slot, label in found if label is not None]

    def all_shards(self) -> list[Shard]:
        return [*self.in_slots(), *self.copies.whole()]

    def find(self, wanted: Label) -> Shard | None:
        return next((shard for shard in self.all_shards() if shards.is_same(shard.label, wanted)), None)

    def drop_copies_of_slots(self) -> None:
        """Free the shards that were fetched ahead, once the workers have them in their slots."""
        fetched = [copy for copy in self.copies.whole() if any(rank in self.seat.ranks for rank in copy.label.ranks)]
        if fetched:
            held = {shard.label for shard in self.in_slots()}
            self.copies.drop(lambda copy: copy.label in held and not copy.is_on_disk)

    def collector(self, stem: bytes) -> Collector:
        with self._changed:
            if stem not in self._collectors:
                self._collectors[stem] = Collector(os.fsdecode(stem), self.seat.round_uid, self.seat.ranks)
            return self._collectors[stem]

    def take_errands(self, errands: list[Errand]) -> None:
        """Doubts also travel with the records, because the next round may not have this node's folder."""
        for errand in errands:
            if isinstance(errand, Append) and errand.ending == DOUBTS:
                self.collector(errand.stem).add_doubt(errand.content)
        self.clerk.take(errands)

    def forget_records(self, training: str) -> None:
        """`training` is a key."""
        with self._changed:
            for stem in [stem for stem in self._collectors if key_of(os.fsdecode(stem)) == training]:
                del self._collectors[stem]
        self.bundles.forget(training)

    def records_of(self, stem: bytes) -> Bundle:
        return self.collector(stem).collect(self._step_files.values())

    def keep_records(self, stem: bytes, seat: Enter) -> tuple[RecordsLabel, Bundle]:
        """Return the records with their label. This node keeps them too, because its ranks go back with the others."""
        bundle = self.records_of(stem)
        label = RecordsLabel(
            training=key_of(os.fsdecode(stem)),
            round=seat.round,
            launcher=self.settings.launcher,
            first_rank=seat.first_rank,
            workers=seat.workers,
        )
        if bundle and seat.round_uid == self.seat.round_uid:
            self.bundles.put(label, bundle)
        return label, bundle
