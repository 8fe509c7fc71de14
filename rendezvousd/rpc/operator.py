"""The calls of operators and tools, and of a node that leaves without its stream."""

from __future__ import annotations

import asyncio
import heapq
import logging
from collections.abc import AsyncIterator, Coroutine
from typing import TypeAlias

from msgspec.structs import replace

from rendezvousd.common.accounts import LISTED_MAX
from rendezvousd.core.errors import BadRequest, LimitExceeded, NoSuchNode, NotLeader, NotRunning, NotStored
from rendezvousd.core.events import CloseRequested, NodeRemoved, OptionsChanged, RestartRequested, SaveRequested
from rendezvousd.core.job import Job
from rendezvousd.core.membership.node import NodeUid
from rendezvousd.core.scaling import decisions, same_training, saves
from rendezvousd.engine.actor import Engine
from rendezvousd.engine.leader_gate import STOPPED, LeaderGate
from rendezvousd.rpc import saving
from rendezvousd.rpc.bounds import DURATION_MAX_S, cut
from rendezvousd.rpc.own_jobs import CALLER, summary_for
from rendezvousd.rpc.permissions import may_see
from rendezvousd.rpc.shared_port import peer_host, real_peer
from rendezvousd.rpc.spec import check_shape
from rendezvousd.rpc.stacks import get_stacks
from rendezvousd.rpc.startups import get_startups
from rendezvousd.rpc.status import Context, refusals
from rendezvousd.rpc.views import Views
from rendezvousd.v1 import rendezvous_pb2 as pb
from rendezvousd.v1.accounts import summary_pb, whole_pb

log = logging.getLogger(__name__)

ChangeRequest: TypeAlias = (
    pb.LeaveRequest | pb.RemoveNodeRequest | pb.RestartRequest | pb.SaveRequest | pb.CloseRequest | pb.SetOptionsRequest
)

# Watchers of one job at a time. Each receives a view of all nodes after every change.
WATCHERS_MAX = 64
# Changes within this time are sent as one view.
WATCH_WINDOW_S = 0.1
TROUBLE_LOOK_S = 1.0  # while a cordon is written
REASON_SHOWN_MAX = 256  # bytes of a reason in the log
# Names in a refusal, and the longest of them in bytes.
NAMES_SHOWN_MAX, NAME_SHOWN_MAX = 5, 80


class OperatorService:
    """The Operator service, and Rendezvous.Leave, which removes a node too."""

    def __init__(self, leader_gate: LeaderGate) -> None:
        self._leader_gate = leader_gate
        self._views: Views | None = None
        self._changes: set[asyncio.Task[None]] = set()

    async def leave(self, request: pb.LeaveRequest, context: Context) -> pb.LeaveReply:
        async with refusals(context):
            if not request.node_uid:
                raise BadRequest("node_uid is empty")
            return pb.LeaveReply(removed=await self._remove(request, request.node_uid, "", context))

    async def remove_node(self, request: pb.RemoveNodeRequest, context: Context) -> pb.RemoveNodeReply:
        async with refusals(context):
            if not request.node_uid and not request.node_name:
                raise BadRequest("node_uid and node_name are empty: set one of them")
            return pb.RemoveNodeReply(removed=await self._remove(request, request.node_uid, request.node_name, context))

    async def _remove(
        self, request: pb.LeaveRequest | pb.RemoveNodeRequest, uid: str, name: str, context: Context
    ) -> int:
        """Remove the node with this uid or, without a uid, all nodes with this name. Return how many there were."""
        engine = self._leader_gate.engine
        job = engine.job_entry(request.run_id).job
        uids = _chosen(job, uid, name)
        method = "Leave" if isinstance(request, pb.LeaveRequest) else "RemoveNode"
        drained = isinstance(request, pb.RemoveNodeRequest) and request.drain
        grace_s = _grace_s(request) if isinstance(request, pb.RemoveNodeRequest) and drained else 0.0
        for chosen in uids:
            _log_call(context, method, request, f" for node {job.nodes[chosen].name}")
            removed = NodeRemoved(
                uid=chosen,
                by=_caller(context),
                reason=_reason(engine, request.reason),
                drained=drained,
                grace_s=grace_s,
            )
            await engine.apply(request.run_id, removed)
        return len(uids)

    async def restart(self, request: pb.RestartRequest, context: Context) -> pb.RestartReply:
        async with refusals(context):
            engine = self._leader_gate.engine
            if engine.job_entry(request.run_id).job.running is None:
                raise NotRunning(f"job {request.run_id!r} has no running round to restart")
            _log_call(context, "Restart", request)
            asked = RestartRequested(
                by=_caller(context), reason=_reason(engine, request.reason), grace_s=_grace_s(request)
            )
            await engine.apply(request.run_id, asked)
            return pb.RestartReply()

    async def save(self, request: pb.SaveRequest, context: Context) -> pb.SaveReply:
        async with refusals(context):
            engine = self._leader_gate.engine
            job = engine.job_entry(request.run_id).job
            if request.ticket:
                return await saving.result(engine, request, request.ticket)
            if job.running is None:
                raise NotRunning(f"job {request.run_id!r} has no running round, so no worker can save")
            if not request.stop and saves.pending_request(job) is not None:
                return pb.SaveReply()
            _log_call(context, "Save", request)
            asked = SaveRequested(by=_caller(context), reason=_reason(engine, request.reason), stops=request.stop)
            await engine.apply(request.run_id, asked)
            if request.stop:
                return await saving.result(engine, request, job.running.number)
            began = saves.last_request(engine.job_entry(request.run_id).job)
            if began is None or not began.order.keeps:  # another request has come first
                return pb.SaveReply()
            return await saving.result(engine, request, began.order.id)

    async def close(self, request: pb.CloseRequest, context: Context) -> pb.CloseReply:
        async with refusals(context):
            engine = self._leader_gate.engine
            engine.job_entry(request.run_id)
            _log_call(context, "Close", request)
            reason = _reason(engine, request.reason)
            asked = CloseRequested(by=_caller(context), reason=reason, success=request.success)
            await engine.apply(request.run_id, asked)
            return pb.CloseReply()

    async def set_options(self, request: pb.SetOptionsRequest, context: Context) -> pb.SetOptionsReply:
        async with refusals(context):
            engine = self._leader_gate.engine
            job = engine.job_entry(request.run_id).job
            spec = job.spec
            _log_call(context, "SetOptions", request)
            changed = OptionsChanged(
                by=_caller(context),
                reason=_reason(engine, request.reason),
                min_nodes=request.min_nodes if request.HasField("min_nodes") else spec.min_nodes,
                max_nodes=request.max_nodes if request.HasField("max_nodes") else spec.max_nodes,
                max_restarts=request.max_restarts if request.HasField("max_restarts") else spec.max_restarts,
                target_nodes=request.target_nodes if request.HasField("target_nodes") else spec.target_nodes,
                scale_grace_s=_grace_s(request) if request.HasField("grace_ms") else spec.scale_grace_s,
                same_training=request.same_training if request.HasField("same_training") else None,
            )
            least, most, limit = changed.min_nodes, changed.max_nodes, engine.limits.nodes_per_job
            if not 1 <= least <= most <= limit:
                raise BadRequest(f"min_nodes={least}, max_nodes={most}: expected 1 <= min <= max <= {limit}")
            if changed.target_nodes and not least <= changed.target_nodes <= most:
                raise BadRequest(f"target_nodes={changed.target_nodes}: expected {least} to {most}, as in --nnodes")
            if (changed.target_nodes or most) < len(job.lineup.roles):
                raise BadRequest(f"this job needs a node for each of its {len(job.lineup.roles)} roles")
            check_shape(replace(spec, min_nodes=least, max_nodes=most, target_nodes=changed.target_nodes))
            same_training.check_training(job, changed)
            await engine.apply(request.run_id, changed)
            is_kept = engine.shared is not None or decisions.are_kept(engine.job_entry(request.run_id).job)
            return pb.SetOptionsReply(ends_with_daemon=not is_kept, knows_same_training=True)

    async def cordon(self, request: pb.CordonRequest, context: Context) -> pb.CordonReply:
        async with refusals(context):
            engine = self._leader_gate.engine
            if len(request.host.encode()) > engine.limits.name_bytes:
                raise BadRequest(f"host: expected at most {engine.limits.name_bytes} bytes")
            if request.host:
                await self._stored(_change_cordon(engine, request, real_peer(context.peer()), _caller(context)))
            lifted_ms = {host: int((engine.now() - at) * 1000) for host, at in engine.cordons.lifted_at.items()}
            return pb.CordonReply(hosts=engine.cordons.hosts, durable=engine.is_durable, lifted_ms=lifted_ms)

    async def _stored(self, change: Coroutine[None, None, None]) -> None:
        """Wait for a change, unless the state folder hangs. It cannot be taken back, so it then goes on alone."""
        task = asyncio.create_task(change)
        self._changes.add(task)
        task.add_done_callback(self._changes.discard)
        while not (await asyncio.wait([task], timeout=TROUBLE_LOOK_S))[0]:
            if self._leader_gate.engine.shared is None and (trouble := self._leader_gate.trouble):
                raise NotStored(f"{trouble}. The change takes effect only if this write still succeeds")
        task.result()

    async def get_stacks(self, request: pb.GetStacksRequest, context: Context) -> pb.GetStacksReply:
        async with refusals(context):
            engine = self._leader_gate.engine
            engine.job_entry(request.run_id)
            return await get_stacks(engine, request.run_id)

    async def get_startups(self, request: pb.GetJobRequest, context: Context) -> pb.GetStartupsReply:
        async with refusals(context):
            return get_startups(self._leader_gate.engine, request.run_id)

    async def get_job(self, request: pb.GetJobRequest, context: Context) -> bytes:
        """Return a JobView, serialised."""
        async with refusals(context):
            views = self._current_views()
            return await views.job_for(CALLER.get(), views.engine.job_entry(request.run_id))

    async def list_jobs(self, request: pb.ListJobsRequest, context: Context) -> bytes:
        """Return a ListJobsReply, serialised."""
        async with refusals(context):
            return await self._current_views().jobs(may_see, CALLER.get(), with_nodes=request.with_nodes)

    async def get_accounts(self, request: pb.GetAccountsRequest, _context: Context) -> pb.GetAccountsReply:
        accounts = self._leader_gate.accounts
        reply = pb.GetAccountsReply()
        found = accounts.of(request.run_id) if request.run_id else accounts.latest(may_see)[request.skip :][:LISTED_MAX]
        for account in found:
            if request.run_id and CALLER.get().owns(account.users):
                reply.accounts.append(whole_pb(account))
                await asyncio.sleep(0)
            else:
                reply.accounts.append(summary_pb(account, summary_for(CALLER.get(), account)))
        return reply

    async def watch_job(self, request: pb.GetJobRequest, context: Context) -> AsyncIterator[bytes]:
        """Yield JobViews, serialised."""
        async with refusals(context):
            views = self._current_views()
            job_entry = views.engine.job_entry(request.run_id)
            if len(job_entry.watchers) >= WATCHERS_MAX:
                raise LimitExceeded(f"job {request.run_id!r} has {WATCHERS_MAX} watchers, which is the limit")
            changed = asyncio.Event()
            job_entry.watchers.add(changed)
            try:
                while views.engine.job_entries.get(request.run_id) is job_entry:
                    changed.clear()
                    yield await views.job_for(CALLER.get(), job_entry)
                    await changed.wait()
                    await asyncio.sleep(WATCH_WINDOW_S)
                    if self._leader_gate.engine is not views.engine:  # it leads again
                        raise NotLeader(STOPPED)
            finally:
                job_entry.watchers.discard(changed)

    def _current_views(self) -> Views:
        """Return the views of the engine that serves. Raises NotLeader."""
        engine = self._leader_gate.engine
        if self._views is None or self._views.engine is not engine:
            self._views = Views(engine)
        return self._views


async def _change_cordon(engine: Engine, request: pb.CordonRequest, peer: str, who: str) -> None:
    if request.lift:
        await engine.cordons.lift(request.host)
        engine.cordons.note_lift(request.host, engine.now())
        log.info("%s lifts the cordon of host %s", peer, request.host)
    else:
        reason = _reason(engine, request.reason)
        await engine.cordons.add(request.host, f"{reason}, by {who}" if reason else f"by {who}")
        log.info("%s cordons host %s: %s", peer, request.host, reason)


def _caller(context: Context) -> str:
    """Return who asks, for people."""
    return f"an operator at {peer_host(context.peer()) or 'this host'}"


def _log_call(context: Context, method: str, request: ChangeRequest, what: str = "") -> None:
    reason = f": {cut(request.reason, REASON_SHOWN_MAX, one_line=True)}" if request.reason else ""
    log.info("%s calls %s%s%s", real_peer(context.peer()), method, what, reason, extra={"run_id": request.run_id})


def _reason(engine: Engine, text: str) -> str:
    """Return an operator's reason as it is stored. Every answer to every node has it until the next round."""
    return cut(text, engine.limits.name_bytes, one_line=True)


def _chosen(job: Job, uid: str, name: str) -> list[NodeUid]:
    """Return the uids of the nodes that a request names. Raises NoSuchNode."""
    if uid:
        uids = [NodeUid(uid)] if uid in job.nodes else []
    else:
        uids = [node.uid for node in job.nodes.values() if node.name == name]
    if not uids:
        wanted = cut(uid or name, NAME_SHOWN_MAX, one_line=True)
        raise NoSuchNode(f"job {job.run_id!r} has no node {wanted!r}; its nodes: {_names(job)}")
    return uids


def _names(job: Job) -> str:
    """Return the names of a few nodes, and how many more there are."""
    shown = heapq.nsmallest(NAMES_SHOWN_MAX, (node.name for node in job.nodes.values()))
    more = len(job.nodes) - len(shown)
    names = ", ".join(cut(name, NAME_SHOWN_MAX, one_line=True) for name in shown)
    return f"{names} and {more} more (GetJob has all)" if more else names or "none"


def _grace_s(request: pb.RemoveNodeRequest | pb.RestartRequest | pb.SetOptionsRequest) -> float:
    """Return how long workers may take to save their state. 0: they are stopped at once."""
    return min(request.grace_ms / 1000, DURATION_MAX_S)
