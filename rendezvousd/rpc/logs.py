"""GetLogs and SendLogs: pass an operator's request for lines to the launchers, and their replies back.

The daemon keeps no line, and its core knows nothing of this.
"""

from __future__ import annotations

import asyncio
import secrets

from rendezvousd.core.errors import BadRequest
from rendezvousd.core.model import Job, Node
from rendezvousd.engine.actor import Engine
from rendezvousd.engine.leader_gate import LeaderGate
from rendezvousd.rpc.join import JoinStream
from rendezvousd.rpc.status import Context, refusals
from rendezvousd.v1 import rendezvous_pb2 as pb

REPLY_S = 3.0
NODES_MAX = 64  # that one call asks
REPLY_BYTES = 256 << 10  # of the lines of one node


class LogCalls:
    """The two calls, with the requests that wait for a node."""

    def __init__(self, leader_gate: LeaderGate) -> None:
        self._leader_gate = leader_gate
        self._waiting: dict[tuple[str, str], asyncio.Future[pb.SendLogsRequest]] = {}  # by run id and request id

    async def get_logs(self, request: pb.GetLogsRequest, context: Context) -> pb.GetLogsReply:
        async with refusals(context):
            engine = self._leader_gate.engine
            nodes = _to_ask(engine.job_entry(request.run_id).job, request.rank if request.HasField("rank") else None)
            found = await asyncio.gather(*(self._ask(engine, node, request) for node in nodes))
            return pb.GetLogsReply(nodes=found)

    async def send_logs(self, request: pb.SendLogsRequest, _context: Context) -> pb.SendLogsReply:
        reply = self._waiting.get((request.run_id, request.request_id))
        if reply is not None and not reply.done():
            reply.set_result(request)
        return pb.SendLogsReply()

    async def _ask(self, engine: Engine, node: Node, request: pb.GetLogsRequest) -> pb.NodeLogs:
        found = pb.NodeLogs(node_name=node.name, service=node.spec.role if node.spec.is_service else "")
        lease = engine.leases.get(request.run_id, node.uid)
        if lease is None or not isinstance(lease.stream, JoinStream):
            return found
        bytes_max = min(REPLY_BYTES, engine.limits.message_bytes // 2)
        asked = pb.LogsWanted(request_id=secrets.token_hex(16), request=request, bytes_max=bytes_max)
        key = request.run_id, asked.request_id
        reply = self._waiting[key] = asyncio.get_running_loop().create_future()
        try:
            with lease.stream.sending(pb.DesiredState(logs_wanted=[asked]).SerializeToString()):
                await asyncio.wait([reply], timeout=REPLY_S)
        finally:
            del self._waiting[key]
        if reply.done():
            found.has_replied = True
            found.workers.extend(reply.result().workers)
        return found


def _to_ask(job: Job, rank: int | None) -> list[Node]:
    """Return the nodes that may have lines of this rank. Any node may have had it in an earlier round."""
    if len(job.nodes) <= NODES_MAX:
        return [node for node in job.nodes.values() if rank is None or not node.spec.is_service]
    if rank is None:
        raise BadRequest(f"job {job.run_id!r} has more than {NODES_MAX} nodes: name a rank")
    seats = () if job.round is None else job.round.seats
    holders = (seat.uid for seat in seats if seat.first_rank <= rank < seat.first_rank + seat.slots)
    return [job.nodes[uid] for uid in holders if uid in job.nodes]
