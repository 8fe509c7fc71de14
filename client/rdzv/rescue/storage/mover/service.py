"""Execute the calls of rdzv.rescue.storage.mover_calls, whose docstrings say what each one does."""

from __future__ import annotations

import logging
import os
import socket
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any

from rdzv.rescue.storage import keeping
from rdzv.rescue.storage import mover_calls as calls
from rdzv.rescue.storage.core import retention
from rdzv.rescue.storage.core.entries import shards_in_use
from rdzv.rescue.storage.core.label import Label
from rdzv.rescue.storage.mover import fetching, on_disk
from rdzv.rescue.storage.mover.door import Call
from rdzv.rescue.storage.mover.hand_over import HandOver
from rdzv.rescue.storage.mover.node import Node
from rdzv.rescue.storage.mover.prefetch import Prefetch
from rdzv.rescue.storage.mover.server import Server
from rdzv.rescue.storage.mover.settings import Settings
from rdzv.rescue.storage.mover.spill import spill
from rdzv.rescue.storage.mover.writing import Writer
from rdzv.rescue.storage.mover_calls import Holding
from rdzv.rescue.storage.places import shards
from rdzv.rescue.storage.places.bucket import Bucket
from rdzv.rescue.storage.places.bundle import part_of
from rdzv.rescue.storage.places.disk import Disk
from rdzv.rescue.storage.places.files import Files
from rdzv.rescue.storage.places.shards import InSlot, Shard
from rdzv.rescue.storage.places.slots import Slot
from rdzv.state.errors import Refused
from rendezvousd.common.partners import BYSTANDERS_MAX, Peer

log = logging.getLogger("rdzv.mover")

ROUND_S = 5.0  # a worker may call before its launcher has


class Service:
    """One mover. Each call has its own thread."""

    def __init__(self, settings: Settings) -> None:
        self.node = Node(settings)
        self.server = Server(self.node)
        self._bucket = Bucket(settings.bucket)
        self._senders = HandOver(self.node, self.node.seat)
        self._prefetch: Prefetch | None = None
        self._is_listening = threading.Lock()
        self._handlers: dict[type, Callable[[Any, Call], object]] = {
            calls.Ping: lambda *_: self.node.copies.size,
            calls.Attach: lambda request, call: self.node.attach(request.local_rank, call.fds),
            calls.Listen: self._listen,
            calls.Enter: self._enter,
            calls.Spill: self._spill,
            calls.Send: self._send,
            calls.Write: self._write,
            calls.Salvage: lambda request, call: self._writer(request.stem, call).salvage(request.step),
            calls.Tidy: self._tidy,
            calls.Survey: self._survey,
            calls.ListStored: self._list,
            calls.HasWhole: lambda request, call: self._asked(call).has_whole(request.shard),
            calls.Fetch: self._fetch,
            calls.FetchRecords: self._fetch_records,
            calls.FetchStoredRecords: lambda request, _: self._bucket.records(request.shard),
            calls.Promise: self._promise,
            calls.HandOver: self._hand_over,
            calls.Forget: self._forget,
            calls.Drop: self._drop,
            calls.TakeBack: lambda request, call: keeping.take_back(self._asked(call), request.training),
            calls.Recall: lambda request, _: self._bucket.index().of(request.lineage or settings.continued),
            calls.Unfinished: self._unfinished,
            calls.ShowLife: lambda request, call: self._asked(call).show_life(request.training),
            calls.Sweep: self._sweep,
            calls.Settle: lambda request, _: self.node.clerk.settle(request.seconds),
        }

    def execute(self, envelope: calls.Envelope, call: Call) -> object:
        """Return the result of a call. Raises Refused and OSError."""
        request = envelope.request
        is_for_folder = isinstance(request, calls.Settle) or (isinstance(request, calls.Write) and request.to_folder)
        if not is_for_folder:
            self.node.await_round(envelope.round, ROUND_S)
        return self._handlers[type(request)](request, call)

    def _listen(self, _: calls.Listen, call: Call) -> None:
        if self._is_listening.acquire(blocking=False):  # a call for the last mover may have waited in the door
            listener = socket.socket(fileno=os.dup(call.fds[0]))
            threading.Thread(target=self.server.run, args=(listener,), daemon=True).start()

    def _enter(self, seat: calls.Enter, _: Call) -> None:
        """A node without a seat keeps its last senders, which may still hand over."""
        is_new = bool(seat.workers) and seat.round_uid != self.node.seat.round_uid
        if is_new:
            self._senders.end()
            self._senders = HandOver(self.node, seat)
        elif seat.workers:
            self._senders.follow(seat)
        self._bucket.job = seat.job_uid
        self.node.enter(seat)
        if is_new and not seat.trainings and seat.partners is not None and seat.partners.holder is not None:
            self._prefetch = Prefetch(self.node, seat, seat.partners.holder, seat.partners.orphan)

    def _spill(self, request: calls.Spill, call: Call) -> None:
        self.server.await_pledges(call.note_progress)
        self.node.copies.disk.training = os.fsdecode(request.stem)
        spill(self.node, call.note_progress)

    def _send(self, request: calls.Send, call: Call) -> float:
        cpu_at = time.thread_time()
        sender = self._senders.to_partner
        if sender is None:
            raise Refused("the daemon has named no partner")
        if request.is_local:
            self.node.unshared.add(request.shard.training)
        self.node.sent = {request.keep, request.shard.name}
        self.node.drop_copies_of_slots()
        self.node.collector(request.stem).pin(request.shard.name.step)
        shard = self._to_send(request, call)
        sender.send(request, shard if request.with_tensors else None, call.note_progress)
        return time.thread_time() - cpu_at

    def _to_send(self, request: calls.Send, call: Call) -> Shard:
        """A file stays among the copies, as a slot stays pinned: this node goes back to it if another one dies."""
        copies = self.node.copies
        if not request.from_file:
            copies.drop(lambda copy: copy.label.ranks == request.shard.ranks and copy.label.name != request.keep)
            return InSlot(Slot(call.fds[0]), request.shard)
        found = copies.find(request.shard)
        if found is None:
            copies.make_room_for(request.shard, [request.keep])
            found = on_disk.of_own_file(Files(os.fsdecode(request.stem)), request.shard, call.note_progress)
            copies.add(found)
        return found

    def _write(self, request: calls.Write, call: Call) -> float:
        began_at = time.monotonic()
        shard = InSlot(Slot(call.fds[0]), request.shard)
        if request.is_local:
            self.node.unshared.add(request.shard.training)
        if request.to_folder:
            Writer(
                self.node,
                self._bucket,
                request.stem,
                call.note_progress,
                is_local=request.is_local,
                may_fill_disk=request.may_fill_disk,
            ).write_to_folder(shard)
        else:
            self._writer(request.stem, call).write(shard)
        return time.monotonic() - began_at

    def _writer(self, stem: bytes, call: Call) -> Writer:
        if self.node.settings.bucket:
            call.progress = lambda: self._bucket.uploaded
        return Writer(self.node, self._bucket, stem, call.note_progress)

    def _asked(self, call: Call) -> Bucket:
        """Return the bucket for a call that makes many requests."""
        call.progress = lambda: self._bucket.answered
        return self._bucket

    def _list(self, request: calls.ListStored, call: Call) -> calls.Listing:
        found = [entry for entry in self._asked(call).entries(request.training) if entry.is_in_use]
        damage = (line for entry in found for line in entry.damage)
        return calls.Listing(shards=shards_in_use(found), problem=min(damage, default=""))

    def _tidy(self, request: calls.Tidy, call: Call) -> None:
        """With a bucket, the folder has only what launchers have written when they left."""
        tidy = partial(keeping.after_write, name=request.name, is_complete=request.is_complete, whole=request.whole)
        if request.stem:
            with suppress(OSError):  # the next complete snapshot removes these too
                tidy(Disk(), os.fsdecode(request.stem), keeps_spare=request.keeps_spare)
        if request.training:
            tidy(self._asked(call), request.training)

    def _unfinished(self, request: calls.Unfinished, call: Call) -> list[str]:
        return retention.unfinished(request.end, self._asked(call).trainings(request.end))

    def _sweep(self, request: calls.Sweep, call: Call) -> list[str]:
        bucket = self._asked(call)
        owner = request.end.seeker.owner
        if request.leaves_run_id:
            bucket.index().note_success(owner)
        elif request.is_over and not request.end.has_succeeded:
            bucket.index().note_end(owner.job)
        swept = keeping.sweep(bucket, request.end)
        for training in swept.finished:
            bucket.remove(training)
        return swept.lines

    def _survey(self, _: calls.Survey, call: Call) -> list[Holding]:
        def ask(peer: Peer) -> Holding | None:
            try:
                return fetching.holding_of(self.node, peer)
            except (OSError, Refused) as error:
                log.debug("node %s, which has no seat, does not reply: %s", peer.node_name, error)
                return None

        seat = self.node.seat
        if seat.partners is None:
            return []
        self.server.await_pledges(call.note_progress)
        copies = [copy.label for copy in self.node.copies.whole()]
        own = Holding(
            peer=seat.partners.own,
            shards=copies,
            records=self.node.bundles.labels(),
            uses_disk=self.node.copies.uses_disk,
        )
        with ThreadPoolExecutor(BYSTANDERS_MAX) as pool:
            return [own, *filter(None, pool.map(ask, seat.partners.bystanders))]

    def _fetch(self, request: calls.Fetch, call: Call) -> Label:
        if request.source is None:
            return _deliver(self._asked(call).open(request.shard), request, call)
        if self._prefetch is not None:
            self._prefetch.wait(call.note_progress)
        # This node's replica may have other offsets, so it serves a range only if it has also given the label.
        here = self.node.find(request.shard)
        if here is not None and (request.chunks in (None, (0, 0)) or here.label == request.shard):
            try:
                return _deliver(here, request, call)
            except Refused:
                self.node.copies.drop(lambda copy: copy is here)
                if self.node.is_own(request.source):
                    raise
        with fetching.naming(request.source):
            fd = call.fds[0]
            return fetching.to_file(self.node, request.source, request.shard, request.chunks, fd, call.note_progress)

    def _fetch_records(self, request: calls.FetchRecords, _: Call) -> dict[str, bytes]:
        bundle = self.node.bundles.get(request.records)
        if bundle is None or not self.node.is_own(request.source):
            with fetching.naming(request.source):
                bundle = fetching.records_of(self.node, request.source, request.records, request.rank)
        return part_of(bundle, [request.rank])

    def _promise(self, request: calls.Promise, _: Call) -> bool:
        """A node without a partner keeps its last records too, or those of an earlier round would replace them."""
        last = self.node.seat
        records = [self.node.keep_records(stem, last)[0] for stem in last.trainings]
        senders = self._senders
        if senders.seat.round_uid != request.round_uid:
            return False
        found = {
            (name, shard.label.ranks): shard
            for name in request.names
            for shard in self.node.in_slots()
            if shard.label.name == name and self._is_handed_over(shard.label, senders.seat)
        }
        return senders.promise(list(found.values()), records)

    def _is_handed_over(self, shard: Label, seat: calls.Enter) -> bool:
        """The nodes with its replicas may leave too, and only a shared folder would then have it."""
        is_only_here = len(shard.ranks) == 1 or all(rank in seat.ranks for rank in shard.ranks)
        return is_only_here or shard.training in self.node.unshared

    def _hand_over(self, request: calls.HandOver, call: Call) -> str:
        self.node.has_left |= request.is_leaving
        return self._senders.keep_promise(call.note_progress, with_all=request.with_all)

    def _forget(self, request: calls.Forget, _: Call) -> None:
        keeping.set_aside(self.node.copies, request.training)
        self.node.forget_records(request.training)

    def _drop(self, request: calls.Drop, call: Call) -> None:
        keeping.set_aside(self._asked(call), request.training, is_final=request.is_final)


def _deliver(shard: Shard, request: calls.Fetch, call: Call) -> Label:
    shards.write_to(call.fds[0], shard, request.chunks, call.note_progress)
    return shard.label
