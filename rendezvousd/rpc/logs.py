"""GetLogs and SendLogs: pass an operator's request for lines to the launchers, and their replies back.

The daemon keeps only the last lines of the workers that have failed last. Its core knows nothing of this.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from functools import partial
from itertools import islice
from typing import TypeAlias

from rendezvousd.common.explanations import not_yours
from rendezvousd.core.errors import BadRequest, Forbidden
from rendezvousd.core.job import Job
from rendezvousd.core.membership.node import Node
from rendezvousd.core.status.history import JobEventKind
from rendezvousd.engine.actor import Engine
from rendezvousd.engine.history import Recorded
from rendezvousd.engine.leader_gate import LeaderGate
from rendezvousd.rpc.join import JoinStream
from rendezvousd.rpc.own_jobs import CALLER
from rendezvousd.rpc.status import Context, refusals
from rendezvousd.v1 import rendezvous_pb2 as pb
from rendezvousd.v1.accounts import kept_lines_pb

REPLY_S = 3.0
NODES_MAX = 64  # that one call asks
REPLY_BYTES = 256 << 10  # of the lines of one node
RESTART_S = 1.0  # from a failure until its lines are fetched
KEPT_RANKS = 4
KEPT_BYTES = 16 << 10  # of each, for the two rounds that a launcher has

Reply: TypeAlias = "asyncio.Future[pb.SendLogsRequest]"


class LogCalls:
    """The two calls, with the requests that wait for a node."""

    def __init__(self, leader_gate: LeaderGate) -> None:
        self._leader_gate = leader_gate
        self._waiting: dict[tuple[str, str], Reply] = {}  # by run id and request id
        self._due: dict[str, asyncio.TimerHandle] = {}  # by job uid
        self._collecting: set[asyncio.Task[None]] = set()
        leader_gate.on_open.append(lambda engine: engine.history.on_event.append(partial(self._note, engine)))

    async def get_logs(self, request: pb.GetLogsRequest, context: Context) -> pb.GetLogsReply:
        async with refusals(context):
            engine = self._leader_gate.engine
            if request.run_id not in engine.job_entries and (accounts := self._leader_gate.accounts.of(request.run_id)):
                if not CALLER.get().owns(accounts[0].users):
                    raise Forbidden(not_yours(request.run_id))
                return kept_lines_pb(accounts[0].lines, request)
            job = engine.job_entry(request.run_id).job
            if job.ending is not None or not job.nodes:
                kept = kept_lines_pb(engine.history.last_words(job).lines, request)
                if kept.nodes and not request.after:
                    return kept
            nodes = _to_ask(job, request.rank if request.HasField("rank") else None)
            found = await asyncio.gather(*(self._ask(engine, node, request) for node in nodes))
            return pb.GetLogsReply(nodes=found)

    def _note(self, engine: Engine, recorded: Recorded) -> None:
        """Ask for the lines of failed workers. At the end of a job the request goes out with the outcome, before any
        launcher exits. Otherwise it waits, so that it does not slow the restart."""
        if recorded.event.kind is not JobEventKind.ROUND_BROKE:
            return
        job = engine.job_entries[recorded.run_id].job
        number = recorded.event.round
        if not (failed := _failed(job, number)):
            return
        if (earlier := self._due.pop(job.uid, None)) is not None:
            earlier.cancel()
        ask = partial(self._keep_lines, engine, job, number, failed)
        if job.ending is None:
            self._due[job.uid] = asyncio.get_running_loop().call_later(RESTART_S, ask)
        else:
            ask()

    def _keep_lines(self, engine: Engine, job: Job, number: int, failed: list[tuple[Node, int]]) -> None:
        self._due.pop(job.uid, None)
        requests = contextlib.ExitStack()
        asked = [
            (node, self._request(engine, node, pb.GetLogsRequest(run_id=job.run_id, rank=rank), KEPT_BYTES, requests))
            for node, rank in failed
        ]
        task = asyncio.create_task(_collect(engine, job, number, asked))
        self._collecting.add(task)
        task.add_done_callback(self._collecting.discard)
        task.add_done_callback(lambda _: requests.close())

    async def send_logs(self, request: pb.SendLogsRequest, _context: Context) -> pb.SendLogsReply:
        reply = self._waiting.get((request.run_id, request.request_id))
        if reply is not None and not reply.done():
            reply.set_result(request)
        return pb.SendLogsReply()

    async def _ask(self, engine: Engine, node: Node, request: pb.GetLogsRequest) -> pb.NodeLogs:
        with contextlib.ExitStack() as requests:
            return await _lines(node, self._request(engine, node, request, REPLY_BYTES, requests))

    def _request(
        self, engine: Engine, node: Node, request: pb.GetLogsRequest, bytes_max: int, scope: contextlib.ExitStack
    ) -> Reply | None:
        """Ask a node until `scope` is closed, and return its future reply. None: it has no stream."""
        lease = engine.leases.get(request.run_id, node.uid)
        if lease is None or not isinstance(lease.stream, JoinStream):
            return None
        bytes_max = min(bytes_max, engine.limits.message_bytes // 2)
        asked = pb.LogsWanted(request_id=secrets.token_hex(16), request=request, bytes_max=bytes_max)
        key = request.run_id, asked.request_id
        reply = self._waiting[key] = asyncio.get_running_loop().create_future()
        scope.callback(self._waiting.pop, key)
        scope.enter_context(lease.stream.sending(pb.DesiredState(logs_wanted=[asked]).SerializeToString()))
        return reply


async def _lines(node: Node, reply: Reply | None) -> pb.NodeLogs:
    found = pb.NodeLogs(node_name=node.name, service=node.spec.role if node.spec.is_service else "")
    if reply is not None and (await asyncio.wait([reply], timeout=REPLY_S))[0]:
        found.has_replied = True
        found.workers.extend(reply.result().workers)
    return found


def _failed(job: Job, number: int) -> list[tuple[Node, int]]:
    """Return the first workers that have failed or hung in this round, each with its node. The root cause is first.
    Those that have only lost their peer are left out."""
    root = job.round.cause if job.round is not None and job.round.number == number else job.last_cause
    if root is None or root.failure is None:
        return []
    groups = ((node.uid, node.worker_group) for node in job.nodes.values())
    failures = (
        (uid, one) for uid, group in groups if group is not None and group.round == number for one in group.failures
    )
    own = ((uid, failure.rank) for uid, failure in failures if not failure.likely_secondary)
    workers = [(root.uid, root.failure.rank), *islice(own, KEPT_RANKS)]
    return [(job.nodes[uid], rank) for uid, rank in dict.fromkeys(workers) if uid in job.nodes][:KEPT_RANKS]


async def _collect(engine: Engine, job: Job, number: int, asked: list[tuple[Node, Reply | None]]) -> None:
    """Keep the lines of this round from these replies."""
    kept = pb.GetLogsReply(is_kept=True)
    for found in await asyncio.gather(*(_lines(node, reply) for node, reply in asked)):
        workers = [worker for worker in found.workers if worker.round == number][-1:]
        if workers and workers[0].ByteSize() <= 2 * KEPT_BYTES:
            kept.nodes.add(node_name=found.node_name, has_replied=True, service=found.service, workers=workers)
    known = pb.GetLogsReply.FromString(engine.history.last_words(job).lines).nodes
    if kept.nodes and not (known and known[0].workers[0].round > number):
        engine.history.add_last_words(job, lines=kept.SerializeToString())


def _to_ask(job: Job, rank: int | None) -> list[Node]:
    """Return the nodes that may have lines of this rank. Any node may have had it in an earlier round."""
    if len(job.nodes) <= NODES_MAX:
        return [node for node in job.nodes.values() if rank is None or not node.spec.is_service]
    if rank is None:
        raise BadRequest(f"job {job.run_id!r} has more than {NODES_MAX} nodes: name a rank")
    seats = () if job.round is None else job.round.seats
    holders = (seat.uid for seat in seats if seat.first_rank <= rank < seat.first_rank + seat.slots)
    return [job.nodes[uid] for uid in holders if uid in job.nodes]
