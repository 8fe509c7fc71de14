"""Take the shards off a node that leaves or sits out: to another node, and to the bucket."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

from rdzv.compat import debug_log
from rdzv.compat.swallowed import suppress
from rdzv.rescue.node.delivery import WrittenLines
from rdzv.rescue.node.job_bucket import JobBucket
from rdzv.rescue.node.mover_process import MoverProcess
from rdzv.rescue.storage import mover_calls as calls
from rdzv.rescue.storage.core.label import Label, Name
from rdzv.rescue.storage.places.slots import Slot
from rdzv.state.errors import Refused, Unreachable

T = TypeVar("T")

PROMISE_S = 1.0  # the next round waits for this
LAST_PROMISE_S = 10.0  # the same if this node leaves. No mover would accept the key of the round before
POLL_S = 0.05
RETRY_S = 1.0
WHOLE_S = 5.0


class Departure:
    """All calls belong to the event loop of the launcher. delivery.py does the same for the shared folder."""

    def __init__(
        self, process: MoverProcess, bucket: JobBucket, warn: Callable[[str], None], inform: Callable[[str], None]
    ) -> None:
        self.has_promised = False  # another node takes this node's shards if the job goes on without it
        self.may_lack_host = False  # since the last round
        self._process = process
        self.grace_until = 0.0  # of the node's notice, by the clock of the event loop
        self._bucket = bucket
        self._warn = warn
        self._inform = inform
        self._held: Sequence[tuple[Slot, Label]] = ()  # from `promise` to `deliver`
        self._unstored: Sequence[tuple[Slot, Label]] = ()  # the same to `store`
        self._salvaged: calls.Salvage | None = None
        self._lines = WrittenLines()
        self._is_only_way = True
        self._was_leaving = False  # at the promise
        self._promising: asyncio.Future[None] | None = None
        self._deliveries: set[asyncio.Future[None]] = set()
        self._is_hurried = False
        self._has_retried = False
        self._has_store_failed = False  # before a notice, so `deliver` tries again

    async def promise(self, held: Sequence[tuple[Slot, Label]], *, is_only_way: bool) -> None:
        """Offer these shards to the partner, when the workers have ended. `is_only_way`: no folder could take them."""

        async def ask() -> None:
            with suppress(Refused):  # the hand-over tries again
                self.has_promised = await self._process.call(request)

        self._was_leaving = self._process.seat.is_leaving
        self._held = held
        self._unstored = held
        self._has_store_failed = False
        self._salvaged = None
        self._is_only_way = is_only_way
        self.has_promised = False
        request = calls.Promise(self._process.seat.round_uid, list(dict.fromkeys(shard.name for _, shard in held)))
        if self._process.is_listening:
            self._promising = asyncio.ensure_future(ask())
            if is_only_way:
                await asyncio.wait([self._promising], timeout=LAST_PROMISE_S if self._was_leaving else PROMISE_S)

    def deliver(self, *, to_partner: bool = True, is_leaving: bool = False) -> None:
        """Begin to send the promised shards, because the job goes on without this node or has failed."""
        held = self._held
        self._held = ()
        if (held or (is_leaving and self._may_have_inherited())) and to_partner and self._process.is_listening:
            has_waited = is_leaving and not self._was_leaving  # hosts may have died meanwhile
            request = calls.HandOver(is_leaving=is_leaving, with_all=self.may_lack_host or has_waited)
            newest = max((shard for _, shard in held), key=lambda shard: shard.name, default=None)
            _ = self._begin(self._hand_over(request, None if newest is None else newest.name))
        if self._has_store_failed:
            self._unstored = held
        self.store()

    def store(self) -> None:
        """Begin to upload the promised shards, if the job has a bucket."""

        def note_failure(line: str) -> None:
            self._has_store_failed = not self.grace_until
            self._warn(line)

        held = self._unstored
        self._unstored = ()
        if held and self._bucket.place:
            _ = self._begin(self._upload(held, note_failure))

    def write_early(self, held: Sequence[tuple[Slot, Label]]) -> asyncio.Future[None]:
        """See `Slots.write_early`."""
        return self._begin(self._upload(held, debug_log.detail))

    async def is_stored(self, shard: Label) -> bool:
        """Return whether the bucket is known to have all shards of this one's snapshot."""
        with suppress(Refused):
            return await self._process.call(calls.HasWhole(calls.keyed(shard)), stall_s=WHOLE_S)
        return False

    def withdraw(self, training: str | None = None) -> None:
        """Do not deliver the shards of this training. None: of any."""
        self._held = [(slot, shard) for slot, shard in self._held if training not in (None, shard.training)]
        self._unstored = [pair for pair in self._unstored if pair in self._held]

    def salvage(self, request: calls.Salvage) -> None:
        """Begin to write the copies that this node has of a dead one, unless that is under way or done."""
        if request != self._salvaged:
            self._salvaged = request
            _ = self._begin(self._write_copies(request))

    async def wait(self) -> None:
        """Return when the deliveries have ended, or after `hurry`."""
        while self._deliveries and not self._is_hurried:
            await asyncio.wait(self._deliveries, timeout=POLL_S)

    def hurry(self) -> None:
        self._is_hurried = True

    def close(self) -> None:
        if self._promising is not None:
            self._promising.cancel()
        for task in self._deliveries:
            task.cancel()

    def _begin(self, delivery: Awaitable[None]) -> asyncio.Future[None]:
        task = asyncio.ensure_future(delivery)
        self._deliveries.add(task)
        task.add_done_callback(self._deliveries.discard)
        return task

    def _may_have_inherited(self) -> bool:
        return self._process.has_started and self._process.seat.partners is not None

    async def _hand_over(self, request: calls.HandOver, newest: Name | None) -> None:
        if self._promising is not None:
            await self._promising
        try:
            taker = await self._process.call(request)
        except Refused as why:
            has_shards = newest is not None or not isinstance(why, calls.NoMover)
            if self._is_only_way and not self._bucket.place and has_shards and self._is_expected(request):
                self._warn(f"cannot hand the shards of this node over to another one, so the job may lose steps: {why}")
            return
        if taker and self._is_only_way and newest is not None:
            self._inform(f"node {taker} has taken over this node's shards up to step {newest.step}")

    def _is_expected(self, request: calls.HandOver) -> bool:
        """No round waits for the shards of a node that was lost and has returned."""
        seat = self._process.seat
        return request.is_leaving or seat.is_leaving or self.has_promised or seat.partners is not None

    async def _write_copies(self, request: calls.Salvage) -> None:
        try:
            size = await self._store(request)
        except Refused as why:
            self._salvaged = None
            self._warn(f"cannot write the copies of another node's shards: {why}")
            return
        if size:
            self._bucket.stored = os.fsdecode(request.stem)
            self._inform(f"this node has written step {request.step}, with its copies of another node's shards")

    async def _upload(self, held: Sequence[tuple[Slot, Label]], warn: Callable[[str], None]) -> None:
        inform = self._inform
        for name in dict.fromkeys(shard.name for _, shard in held):
            began_at = time.monotonic()
            shards = {shard.ranks: (slot, shard) for slot, shard in held if shard.name == name}
            uploads = (self._upload_shard(slot, shard) for slot, shard in shards.values())
            if why := max(await asyncio.gather(*uploads)):
                labels = [slot.label() for slot, _ in shards.values()]
                if all(label is not None and label.name == name for label in labels):  # or a later round trains
                    warn(f"cannot write the shards of this node to {self._bucket.place}: {why}")
                return
            size = sum(shard.end for _, shard in shards.values())
            took_s = time.monotonic() - began_at
            _, shard = shards[min(shards)]
            if line := self._lines.of(name, size, took_s, self._bucket.place, is_whole=await self.is_stored(shard)):
                inform(line)
            inform = debug_log.detail  # only the first snapshot is sure to be whole

    async def _upload_shard(self, slot: Slot, shard: Label) -> str:
        """Return why it has failed, or an empty text."""
        try:
            await self._store(calls.Write(stem=os.fsencode(shard.training), shard=calls.keyed(shard)), [slot.fd])
        except Refused as why:
            return str(why)
        self._bucket.stored = shard.training
        return ""

    async def _store(self, request: calls.Request[T], fds: Sequence[int] = ()) -> T:
        """Repeat a write that gets no definite answer, until the grace ends. Raises Refused."""
        while True:
            try:
                return await self._process.call(request, fds, stall_s=calls.TRANSFER_S)
            except Unreachable as why:
                left_s = self.grace_until - asyncio.get_running_loop().time()
                if left_s <= RETRY_S or not self._bucket.place or not self._process.is_running:
                    raise
                if not self._has_retried:
                    self._has_retried = True
                    self._warn(f"{self._bucket.place} does not answer, so this node retries for {left_s:.0f} s: {why}")
            await asyncio.sleep(RETRY_S)
