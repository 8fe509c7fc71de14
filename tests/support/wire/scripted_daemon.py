"""A daemon that follows a script, and a session that attends it."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable
from typing import Any

import grpc

from rdzv.net.endpoints import Endpoint
from rdzv.node.agent.model import DesiredState, NodeReport
from rdzv.node.connection.convert import LauncherIdentity
from rdzv.node.connection.session import Session
from rendezvousd.common import aio
from rendezvousd.common.calls import JOIN
from rendezvousd.v1 import rendezvous_pb2 as pb

PATIENCE_S = 20.0  # for conditions that must hold, on the busiest machine
HEARTBEAT_MS = 50
IDENTITY = LauncherIdentity(
    run_id="job", node_uid="u1", node_name="n1", submission="s", spec=pb.Spec(min_nodes=1, max_nodes=2, slots=2)
)


class ScriptedDaemon:
    """Replies to each message with `answer(message)`, or not at all if that is None. Keeps the messages as bytes."""

    def __init__(self) -> None:
        self.streams: list[list[bytes]] = []
        self.answer: Callable[[pb.NodeReport], pb.DesiredState | None] = waiting
        self.refuse: tuple[grpc.StatusCode, str] | None = None
        self.hang_up_after: int | None = None
        self.port = 0

    async def join(self, requests: AsyncIterator[bytes], context: Any) -> None:
        read: list[bytes] = []
        self.streams.append(read)
        if self.refuse is not None:
            await anext(requests)  # gRPC loses the reason if a stream ends while the session writes
            await context.abort(*self.refuse)
        async for raw in requests:
            read.append(raw)
            desired_state = self.answer(pb.NodeReport.FromString(raw))
            if desired_state is not None:
                await context.write(desired_state.SerializeToString())
            if self.hang_up_after == len(read):
                return

    @property
    def messages(self) -> list[pb.NodeReport]:
        return [pb.NodeReport.FromString(raw) for stream in self.streams for raw in stream]

    @contextlib.asynccontextmanager
    async def serving(self, port: int = 0) -> AsyncIterator[ScriptedDaemon]:
        server = grpc.aio.server()
        handler = grpc.stream_stream_rpc_method_handler(self.join)
        service, method = JOIN.strip("/").split("/")
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(service, {method: handler}),))
        self.port = server.add_insecure_port(f"127.0.0.1:{port}")
        await server.start()
        try:
            yield self
        finally:
            await server.stop(grace=None)


def waiting(state: pb.NodeReport) -> pb.DesiredState:
    return pb.DesiredState(
        term="t",
        revision=1,
        job_uid="j",
        heartbeat_ms=HEARTBEAT_MS,
        lease_ms=5 * HEARTBEAT_MS,
        retry_max_ms=50,
        explain="1 of 2 nodes",
        explain_kind="other",
        waiting=pb.Waiting(reason=pb.GATHERING),
        ack_seq=state.seq,
    )


class Received:
    """The events of the session, in order."""

    def __init__(self) -> None:
        self.places: list[DesiredState] = []
        self.away: list[str] = []
        self.refused: list[str] = []


@contextlib.asynccontextmanager
async def attending(*ports: int, report: NodeReport | None = None) -> AsyncIterator[tuple[Session, Received]]:
    received = Received()
    session = Session(
        [Endpoint("127.0.0.1", port) for port in ports],
        IDENTITY,
        report or NodeReport(),
        began_at=time.monotonic(),
        on_desired_state=received.places.append,
        on_away=received.away.append,
        on_refused=received.refused.append,
    )
    task = asyncio.create_task(session.run())
    try:
        yield session, received
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task


async def until(true: Callable[[], object]) -> None:
    async with aio.timeout(PATIENCE_S):
        while not true():  # noqa: ASYNC110  # what is awaited happens in the code under test, which has no event for it
            await asyncio.sleep(0.005)


def run(story: Callable[[], Any]) -> None:
    aio.run(story())
