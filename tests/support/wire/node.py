"""A node that speaks the protocol under full control of a test, without a launcher or processes."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
from collections.abc import AsyncIterator, Callable
from typing import Any

import grpc

from rdzv.net import credentials
from rdzv.net.endpoints import parse_endpoint
from rendezvousd.common import aio
from rendezvousd.v1 import rendezvous_pb2 as pb

JOIN = "/rendezvousd.v1.Rendezvous/Join"
WAIT_S = 60.0  # a condition that is not met by then is a failure, even on a slow machine


class WireNode:
    """One node. `state` is its next report, and `desired_state` the last one that it received."""

    def __init__(self, channel: grpc.aio.Channel, run_id: str, name: str, spec: pb.Spec, uid: str = "") -> None:
        self.state = pb.NodeReport(run_id=run_id, node_uid=uid or secrets.token_hex(8), node_name=name)
        self.state.spec.CopyFrom(spec)
        self.places: list[pb.DesiredState] = []
        self._channel = channel
        self._call: Any = None
        self._reader: asyncio.Task[None] | None = None
        self._news = asyncio.Event()
        self.error: grpc.aio.AioRpcError | None = None

    @property
    def desired_state(self) -> pb.DesiredState:
        return self.places[-1] if self.places else pb.DesiredState()

    async def open(self) -> None:
        self.state.stream_no += 1
        self.state.seq = 0
        self.error = None
        self._call = self._channel.stream_stream(
            JOIN, request_serializer=pb.NodeReport.SerializeToString, response_deserializer=pb.DesiredState.FromString
        )(metadata=credentials.metadata())
        self._reader = asyncio.create_task(self._read(self._call))
        await self.report()

    async def _read(self, call: Any) -> None:
        try:
            async for desired_state in call:
                self.places.append(desired_state)
                if desired_state.watermark.round >= self.state.watermark.round:
                    self.state.watermark.CopyFrom(desired_state.watermark)
                self.state.observed.term, self.state.observed.revision = desired_state.term, desired_state.revision
                self._news.set()
        except grpc.aio.AioRpcError as error:
            self.error = error
        except asyncio.CancelledError:
            pass
        self._news.set()

    async def report(self) -> None:
        """Report the state of the node."""
        self.state.seq += 1
        with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
            await self._call.write(self.state)

    async def heartbeat(self, **fields: Any) -> None:
        """Send a report, and then the same one with these fields. A reply between the two would change `state`."""
        report = pb.NodeReport()
        report.CopyFrom(self.state)
        for more in ({}, fields):
            self.state.seq += 1
            report.MergeFrom(pb.NodeReport(seq=self.state.seq, **more))
            await self._call.write(report)

    async def offer(self, after: str | None = None) -> None:
        """Offer a new, imaginary store for the next round."""
        self._offer(self.state.watermark.round_uid if after is None else after)
        await self.report()

    def _offer(self, after: str) -> None:
        offer = pb.Offer(offer_id=secrets.token_hex(8), address="10.9.8.7", port=4321, after_round_uid=after)
        self.state.offer.CopyFrom(offer)

    async def hold(self, phase: int, alive: int, *failures: pb.Failure) -> None:
        """Report the state of the processes of the assigned round."""
        if self.desired_state.HasField("assigned"):
            self.state.worker_group.assignment.CopyFrom(self.desired_state.assigned)
        self.state.worker_group.phase = phase  # type: ignore[assignment]
        self.state.worker_group.alive = alive
        del self.state.worker_group.failures[:]
        self.state.worker_group.failures.extend(failures)
        await self.report()

    async def until(self, wanted: Callable[[pb.DesiredState], bool], what: str = "") -> pb.DesiredState:
        """Return the first matching desired state. Send heartbeats meanwhile."""
        give_up = time.monotonic() + WAIT_S
        while not (self.places and wanted(self.desired_state)):
            assert time.monotonic() < give_up, f"never received {what or wanted}; last: {self.desired_state}"
            assert self.error is None, self.error
            self._news.clear()
            with contextlib.suppress(TimeoutError):
                await aio.wait_for(self._news.wait(), 0.3)
            if not self._news.is_set():
                await self.report()
        return self.desired_state

    async def answered(self, reports: int = 1) -> None:
        """Wait for the answer to one of the next reports, which another task sends."""
        wanted = self.state.seq + reports
        async with aio.timeout(WAIT_S):
            while self.desired_state.ack_seq < wanted:
                self._news.clear()
                await self._news.wait()

    async def ended(self) -> grpc.aio.AioRpcError:
        """Wait until the daemon has ended the stream. Return the status."""
        async with aio.timeout(WAIT_S):
            while self.error is None:
                self._news.clear()
                await self._news.wait()
        return self.error

    async def assigned(self, round_: int = 0) -> pb.Assigned:
        """Wait for an assignment (of this round number, if given), and start to run it."""
        desired_state = await self.until(
            lambda p: p.HasField("assigned") and (not round_ or p.assigned.round == round_), f"round {round_}"
        )
        await self.hold(pb.RUNNING, desired_state.assigned.slots)
        return desired_state.assigned

    async def stopped(self) -> None:
        """Wait for the request to stop, then stop and offer again, in one report."""
        uid = self.state.worker_group.assignment.round_uid
        await self.until(lambda p: p.active_round_uid != uid, "to stop")
        self._offer(after=self.desired_state.watermark.round_uid)
        await self.hold(pb.STOPPED, 0)

    async def close(self) -> None:
        """Break the stream without a message."""
        if self._reader is not None:
            self._call.cancel()
            self._reader.cancel()
            await asyncio.wait([self._reader])


async def arrive(*nodes: WireNode) -> None:
    """Let the nodes join in this order, which gives them their ranks, and offer stores for the first round.

    All join before the first offer, because the last call waits for a node that has joined.
    """
    for node in nodes:
        await node.open()
        await node.until(lambda _: True, "a reply")
    for node in nodes:
        await node.offer(after="")


@contextlib.asynccontextmanager
async def cast(endpoint: str) -> AsyncIterator[Callable[..., WireNode]]:
    """Yield a function that makes nodes for this endpoint. They end with the scope. Their token and certificates are
    those of the environment."""
    nodes: list[WireNode] = []
    async with contextlib.AsyncExitStack() as stack:

        async def channel() -> grpc.aio.Channel:
            options = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0)]
            return await stack.enter_async_context(await credentials.aio_channel(parse_endpoint(endpoint), options))

        shared = await channel()

        def make(run_id: str, name: str, nnodes: str = "1:2", *, slots: int = 1, **spec: Any) -> WireNode:
            low, _, high = nnodes.partition(":")
            wishes = pb.Spec(min_nodes=int(low), max_nodes=int(high or low), slots=slots, stop_grace_ms=1000, **spec)
            wishes.timeouts.last_call_ms = wishes.timeouts.last_call_ms or 300
            node = WireNode(shared, run_id, name, wishes)
            nodes.append(node)
            return node

        try:
            yield make
        finally:
            for node in nodes:
                await node.close()


@contextlib.asynccontextmanager
async def healthy(make: Any) -> AsyncIterator[list[WireNode]]:
    """Yield two nodes whose round runs the whole time, and whose heartbeats are answered."""
    nodes: list[WireNode] = [make("well", "a", "2"), make("well", "b", "2")]
    for node in nodes:
        await node.open()
        await node.offer(after="")
    await asyncio.gather(*(node.assigned() for node in nodes))
    round_uid = nodes[0].desired_state.active_round_uid

    async def live(node: WireNode) -> None:
        while True:
            await node.report()
            await asyncio.sleep(0.3)  # between two heartbeats
            assert node.error is None, node.error
            assert node.desired_state.active_round_uid == round_uid

    async with aio.TaskGroup() as group:
        beats = [group.create_task(live(node)) for node in nodes]
        yield nodes
        for node in nodes:  # the daemon still replies, and has not noticed the rest
            await node.answered()
            assert node.desired_state.assigned.round_uid == round_uid
        for beat in beats:
            beat.cancel()
