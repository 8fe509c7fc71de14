"""Join streams without a node are closed after a while."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

import grpc

from rendezvousd.backends.memory import MemoryBackend
from rendezvousd.core.settings import Limits, Timing
from rendezvousd.engine.actor import Engine
from rendezvousd.engine.leader_gate import LeaderGate
from rendezvousd.rpc.batches import BATCH_S
from rendezvousd.rpc.join import CROWD, IDLE_S, SWEEP_S, RendezvousStreams
from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.support.simloop import simulate


class Aborted(Exception):
    """The daemon has ended the stream."""


class FakeContext:
    """The other end of a Join stream, as the daemon has it."""

    def __init__(self, uid: str = "u", max_nodes: int = 1) -> None:
        self.places: list[pb.DesiredState] = []
        self.status: tuple[grpc.StatusCode, str] | None = None
        self._sent: asyncio.Queue[bytes] = asyncio.Queue()
        self._state = pb.NodeReport(run_id="job", node_uid=uid, node_name=uid, stream_no=1)
        self._state.spec.CopyFrom(pb.Spec(min_nodes=1, max_nodes=max_nodes, slots=1))

    def report(self) -> None:
        self._state.seq += 1
        self._sent.put_nowait(self._state.SerializeToString())

    def peer(self) -> str:
        return "ipv4:10.0.0.1:40000"

    async def read(self) -> bytes:
        return await self._sent.get()

    async def write(self, data: bytes) -> None:
        self.places.append(pb.DesiredState.FromString(data))

    async def abort(self, code: grpc.StatusCode, text: str) -> None:
        self.status = (code, text)
        raise Aborted


@contextlib.asynccontextmanager
async def daemon(timing: Timing) -> AsyncIterator[RendezvousStreams]:
    """Yield the streams of a daemon."""
    engine, leader_gate = Engine(MemoryBackend(), timing, Limits()), LeaderGate()
    life = asyncio.create_task(engine.run())
    leader_gate.open(engine)
    try:
        yield RendezvousStreams(leader_gate)
    finally:
        life.cancel()
        await asyncio.wait([life])


def join(streams: RendezvousStreams, peer: FakeContext) -> asyncio.Task[None]:
    context: Any = peer
    return asyncio.create_task(streams.join(None, context))


def test_a_stream_without_any_message_is_ended_so_that_a_launcher_would_reconnect() -> None:
    async def story() -> None:
        async with daemon(Timing()) as streams:
            peer = FakeContext()
            joining = join(streams, peer)
            await asyncio.sleep(IDLE_S - 1)
            assert len(streams) == 1
            await asyncio.sleep(SWEEP_S + 2)
            assert isinstance(joining.exception(), Aborted)
            assert peer.status is not None
            code, text = peer.status
            assert code is grpc.StatusCode.UNAVAILABLE
            assert text.startswith("nothing was sent on this stream for 3")
            assert len(streams) == 0
            assert streams._sweeping is None

    simulate(story())


def test_streams_of_a_crowd_begin_together_and_one_that_ends_delays_no_other() -> None:
    async def story() -> None:
        async with daemon(Timing()) as streams:
            tasks = [join(streams, FakeContext()) for _ in range(CROWD + 1)]
            await asyncio.sleep(0)
            assert len(streams) == CROWD + 1
            for _ in range(2):
                before = len(streams)
                for _ in range(3):
                    tasks.append(join(streams, FakeContext()))
                    await asyncio.sleep(BATCH_S / 4)
                tasks[-3].cancel()
                assert len(streams) == before
                await asyncio.sleep(BATCH_S / 2)
                assert len(streams) == before + 2
            await streams.end_all("over")
            await asyncio.gather(*tasks, return_exceptions=True)

    simulate(story())


def test_a_stream_lasts_as_long_as_the_lease_of_its_node() -> None:
    async def story() -> None:
        timing = Timing(heartbeat_s=60.0)
        async with daemon(timing) as streams:
            peer = FakeContext()
            joining = join(streams, peer)
            peer.report()
            await asyncio.sleep(timing.lease_s - 1)
            assert not joining.done()
            await asyncio.sleep(SWEEP_S + 2)
            assert isinstance(joining.exception(), Aborted)

    simulate(story())


def test_a_stream_of_a_refused_node_is_ended_if_the_node_does_not_end_it() -> None:
    async def story() -> None:
        async with daemon(Timing()) as streams:
            first, other = FakeContext("a"), FakeContext("b", max_nodes=2)
            joining = [join(streams, peer) for peer in (first, other)]
            for _ in range(int(2 * IDLE_S + SWEEP_S)):
                first.report()
                if not other.places:
                    other.report()
                await asyncio.sleep(1)
            assert other.places[-1].HasField("removed")
            assert [task.done() for task in joining] == [False, True]
            assert isinstance(joining[1].exception(), Aborted)
            joining[0].cancel()
            await asyncio.wait(joining)

    simulate(story())
