"""Take the shards off a node that leaves or sits out: to its partner, and to the bucket."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Awaitable, Callable, Sequence

from rdzv.node.agent import messages
from rdzv.node.launcher.rescue.job_bucket import JobBucket
from rdzv.node.launcher.rescue.mover_process import MoverProcess
from rdzv.rescue.catalogue import mover_calls as calls
from rdzv.rescue.catalogue.core.label import Label
from rdzv.rescue.catalogue.places.slots import Slot
from rdzv.state.errors import Refused

PROMISE_S = 1.0  # the next round waits for this
POLL_S = 0.05


class Departure:
    """All calls belong to the event loop of the launcher. delivery.py does the same for the shared folder."""

    def __init__(
        self, process: MoverProcess, bucket: JobBucket, warn: Callable[[str], None], inform: Callable[[str], None]
    ) -> None:
        self.has_promised = False  # the partner takes this node's shards if the job goes on without it
        self._process = process
        self._bucket = bucket
        self._warn = warn
        self._inform = inform
        self._held: Sequence[tuple[Slot, Label]] = ()  # from `promise` to `deliver`
        self._is_only_way = False
        self._promising: asyncio.Future[str] | None = None  # its result is why the partner has declined
        self._deliveries: set[asyncio.Future[None]] = set()
        self._is_hurried = False

    async def promise(self, held: Sequence[tuple[Slot, Label]], *, is_only_way: bool) -> None:
        """Offer these shards to the partner, when the workers have ended. `is_only_way`: no folder could take them."""

        async def ask() -> str:
            try:
                self.has_promised = await self._process.call(request)
            except Refused as why:
                return str(why)
            return ""

        self._held = held
        self._is_only_way = is_only_way
        self.has_promised = False
        request = calls.Promise(self._process.seat.round_uid, list(dict.fromkeys(shard.name for _, shard in held)))
        if self._process.is_listening:
            self._promising = asyncio.ensure_future(ask())
            if is_only_way:
                await asyncio.wait([self._promising], timeout=PROMISE_S)

    def deliver(self, *, to_partner: bool = True) -> None:
        """Begin to send the promised shards, because the job goes on without this node or has failed."""
        held = self._held
        self._held = ()
        if held and to_partner and self._promising is not None:
            self._begin(self._hand_over(self._promising, max(shard.name for _, shard in held).step))
        if held and self._bucket.place:
            self._begin(self._upload(held))

    def withdraw(self, training: str | None = None) -> None:
        """Do not deliver the shards of this training. None: of any."""
        self._held = [(slot, shard) for slot, shard in self._held if training not in (None, shard.training)]

    def salvage(self, request: calls.Salvage) -> None:
        """Begin to write the copies that this node has of a dead one."""
        self._begin(self._write_copies(request))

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

    def _begin(self, delivery: Awaitable[None]) -> None:
        task = asyncio.ensure_future(delivery)
        self._deliveries.add(task)
        task.add_done_callback(self._deliveries.discard)

    async def _hand_over(self, promising: Awaitable[str], step: int) -> None:
        problem = await promising
        partner = ""
        try:
            if self.has_promised:
                partner = await self._process.call(calls.HandOver())
        except Refused as why:
            problem = str(why)
        if problem and self._is_only_way and not self._bucket.place:
            self._warn(f"cannot hand the shards of this node over to its partner: {problem}")
        if partner and self._is_only_way:
            self._inform(f"node {partner} has taken over this node's shards up to step {step}")

    async def _write_copies(self, request: calls.Salvage) -> None:
        try:
            size = await self._process.call(request, stall_s=calls.TRANSFER_S)
        except Refused as why:
            self._warn(f"cannot write the copies of another node's shards: {why}")
            return
        if size:
            self._bucket.stored = os.fsdecode(request.stem)
            self._inform(f"this node has written step {request.step}, with its copies of another node's shards")

    async def _upload(self, held: Sequence[tuple[Slot, Label]]) -> None:
        for name in dict.fromkeys(shard.name for _, shard in held):
            began_at = time.monotonic()
            shards = {shard.ranks: (slot, shard) for slot, shard in held if shard.name == name}
            try:
                for slot, shard in shards.values():
                    request = calls.Write(stem=os.fsencode(shard.training), shard=calls.keyed(shard))
                    await self._process.call(request, [slot.fd], stall_s=calls.TRANSFER_S)
                    self._bucket.stored = shard.training
            except Refused as why:
                self._warn(f"cannot write the shards of this node to {self._bucket.place}: {why}")
                return
            size = sum(shard.end for _, shard in shards.values())
            self._inform(messages.shards_written(name.step, size, time.monotonic() - began_at, self._bucket.place))
