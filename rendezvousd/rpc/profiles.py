"""GetProfile and SendProfile: pass an operator's request for a profile to the launchers, and their replies back.

The daemon keeps no profile, and its core knows nothing of this.
"""

from __future__ import annotations

import asyncio
import math
import secrets
from collections.abc import Sequence

from rendezvousd.common.calls import PROFILE_MAX_S, PROFILE_REPLY_S
from rendezvousd.core.errors import BadRequest, NotRunning
from rendezvousd.core.membership.state import Seat
from rendezvousd.engine.actor import Engine
from rendezvousd.engine.leader_gate import LeaderGate
from rendezvousd.rpc.join import JoinStream
from rendezvousd.rpc.status import Context, refusals
from rendezvousd.v1 import rendezvous_pb2 as pb

RANKS_MAX = 8192  # that one call samples
NODES_WITH_STACKS = 16
DROP_S = 5.0  # for a stream to send that an operator has gone
TOTAL_BYTES = 3_500_000  # of all replies; a gRPC client accepts 4 MiB by default


class ProfileCalls:
    """The two calls, with the requests that wait for a node."""

    def __init__(self, leader_gate: LeaderGate) -> None:
        self._leader_gate = leader_gate
        self._waiting: dict[tuple[str, str], asyncio.Future[pb.SendProfileRequest]] = {}  # by run id and request id
        self._dropping: set[asyncio.Task[None]] = set()

    async def get_profile(self, request: pb.GetProfileRequest, context: Context) -> pb.GetProfileReply:
        async with refusals(context):
            if not 1 <= request.seconds <= PROFILE_MAX_S:
                raise BadRequest(f"seconds: expected 1 to {PROFILE_MAX_S}")
            engine = self._leader_gate.engine
            round_ = engine.job_entry(request.run_id).job.running
            if round_ is None:
                raise NotRunning(f"job {request.run_id!r} has no running round")
            seats = to_ask(round_.seats, with_stacks=request.with_stacks)
            bytes_max = min(TOTAL_BYTES // len(seats), engine.limits.message_bytes // 2)
            found = await asyncio.gather(*(self._ask(engine, seat, request, bytes_max) for seat in seats))
            return pb.GetProfileReply(nodes=found, world_size=round_.world_size)

    async def send_profile(self, request: pb.SendProfileRequest, _context: Context) -> pb.SendProfileReply:
        reply = self._waiting.get((request.run_id, request.request_id))
        if reply is not None and not reply.done():
            reply.set_result(request)
        return pb.SendProfileReply()

    async def _ask(self, engine: Engine, seat: Seat, request: pb.GetProfileRequest, bytes_max: int) -> pb.NodeProfile:
        nothing = pb.NodeProfile(node_name=seat.name)
        lease = engine.leases.get(request.run_id, seat.uid)
        if lease is None or not isinstance(lease.stream, JoinStream):
            return nothing
        asked = pb.ProfileWanted(request_id=secrets.token_hex(16), request=request, bytes_max=bytes_max)
        key = request.run_id, asked.request_id
        reply = self._waiting[key] = asyncio.get_running_loop().create_future()
        try:
            with lease.stream.sending(pb.DesiredState(profiles_wanted=[asked]).SerializeToString()):
                await asyncio.wait([reply], timeout=request.seconds + PROFILE_REPLY_S)
        except asyncio.CancelledError:
            dropping = asyncio.create_task(_drop(lease.stream, asked.request_id))
            self._dropping.add(dropping)
            dropping.add_done_callback(self._dropping.discard)
            raise
        finally:
            del self._waiting[key]
        if not reply.done() or sum(rank.ByteSize() for rank in reply.result().ranks) > bytes_max:
            return nothing
        return pb.NodeProfile(node_name=seat.name, ranks=reply.result().ranks)


async def _drop(stream: JoinStream, request_id: str) -> None:
    """Let a node end its samplers."""
    with stream.sending(pb.DesiredState(profiles_dropped=[request_id]).SerializeToString()):
        await asyncio.sleep(DROP_S)


def to_ask(seats: Sequence[Seat], *, with_stacks: bool) -> Sequence[Seat]:
    """Return all seats, or evenly spaced ones if their replies would not fit into one message."""
    count = max(1, RANKS_MAX // max(seat.slots for seat in seats))
    if with_stacks:
        count = min(count, NODES_WITH_STACKS)
    return seats[:: math.ceil(len(seats) / count)]
