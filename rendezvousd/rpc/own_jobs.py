"""Keeps the users of a daemon without a token to their own jobs (Own jobs)."""

from __future__ import annotations

import hashlib
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable
from contextvars import ContextVar
from typing import Any

import grpc

from rendezvousd.common.accounts import Account
from rendezvousd.common.calls import OPERATOR, RENDEZVOUS, STORE
from rendezvousd.common.explanations import About, not_yours
from rendezvousd.core.errors import Forbidden, NotServed
from rendezvousd.core.identity.users import NOBODY, TRUSTED, Caller
from rendezvousd.core.job import Job
from rendezvousd.engine.leader_gate import LeaderGate
from rendezvousd.rpc.callers import Callers
from rendezvousd.rpc.permissions import replaced
from rendezvousd.rpc.shared_port import peer_host, peer_port
from rendezvousd.rpc.status import Context, refusals
from rendezvousd.v1 import rendezvous_pb2 as pb

CALLER: ContextVar[Caller] = ContextVar("CALLER", default=TRUSTED)  # of the current call
# The handlers of these read CALLER. Each other call that names a job is only for its users.
BY_HANDLER = ("Join", "GetJob", "WatchJob", "ListJobs", "GetAccounts")
OPEN = ("GetDaemon", "SendLogs", "SendProfile")  # the last two need the random id of a request
NOT_ADMIN = "only the daemon's user and root may change cordons: ask as one of them, or give the daemon tokens"
# The fields of a JobView that each user may read.
STATE = frozenset(
    {"run_id", "phase", "waits_for", "min_nodes", "max_nodes", "max_restarts", "target_nodes", "node_count"}
    | {"needs", "service_count", "world_size", "age_ms", "round_age_ms", "ended_unix_ms"}
)


def state_of(data: bytes, job_uid: str = "") -> bytes:
    """Return what other users see of a JobView. The uid of a job opens its store, so they get another one, or
    `job_uid`."""
    view = pb.JobView.FromString(data)
    marks = view.watermark
    shown = pb.JobView(
        job_uid=job_uid or hashlib.blake2b(view.job_uid.encode(), digest_size=8).hexdigest(),
        explain="it belongs to another user",
        explain_kind=About.OTHER_USER.value,
        watermark=pb.JobWatermark(round=marks.round, group_size=marks.group_size, restarts_used=marks.restarts_used),
        **{name: getattr(view, name) for name in STATE},
    )
    if view.HasField("ended"):
        shown.ended.CopyFrom(pb.Ended(outcome=view.ended.outcome, exit_code=view.ended.exit_code, may_exit=True))
    return bytes(shown.SerializeToString())


def summary_for(caller: Caller, account: Account) -> bytes:
    """Return the JobView of an account, as this caller may see it."""
    return account.summary if caller.owns(account.users) else state_of(account.summary, account.job_uid)


class OwnJobs(grpc.aio.ServerInterceptor):  # type: ignore[misc]
    """Finds the user of each call that needs it, and refuses calls for the jobs of other users."""

    def __init__(self, callers: Callers, leader_gate: LeaderGate) -> None:
        self._callers = callers
        self._leader_gate = leader_gate
        self._guards: dict[str, Any] = {}  # by method

    async def intercept_service(
        self, continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]], details: grpc.HandlerCallDetails
    ) -> Any:
        if (handler := self._guards.get(details.method)) is None and (handler := await continuation(details)):
            _, service, name = details.method.split("/")
            if service in (RENDEZVOUS, OPERATOR, STORE) and name not in OPEN:
                handler = self._guards[details.method] = self._guarded(handler, service, name)
        return handler

    def _guarded(self, handler: Any, service: str, name: str) -> Any:
        call = handler.unary_unary or handler.unary_stream or handler.stream_stream

        async def one_reply(request: Any, context: Context) -> Any:
            await self._check(service, name, request, context)
            return await call(request, context)

        async def many_replies(request: Any, context: Context) -> AsyncIterator[Any]:
            await self._check(service, name, request, context)
            async for reply in call(request, context):
                yield reply

        return replaced(handler, many_replies if inspect.isasyncgenfunction(call) else one_reply)

    async def _check(self, service: str, name: str, request: Any, context: Context) -> None:
        """Set CALLER, or refuse the call."""
        if service == STORE and ((job := self._job(request.scope.run_id)) is None or job.uid == request.scope.job_uid):
            return  # a worker has the uid from its launcher, whichever user it runs as
        caller = await self._callers.at(peer_host(context.peer()), peer_port(context.peer()))
        CALLER.set(caller)
        async with refusals(context):
            if caller.uid == NOBODY:
                raise NotServed("the kernel shows no user for this connection: connect again")
            if name in BY_HANDLER or (caller.uid is None and service != OPERATOR):
                return
            if name == "Cordon":
                if request.host and not caller.is_admin:
                    raise Forbidden(NOT_ADMIN)
                return
            job = self._job((request.scope if service == STORE else request).run_id)
            if job is not None and not caller.owns(job.identity.users):
                raise Forbidden(not_yours(job.run_id))

    def _job(self, run_id: str) -> Job | None:
        """Return the job with this run id. None: the handler refuses the call."""
        job_entry = self._leader_gate.engine.job_entries.get(run_id) if self._leader_gate.leads else None
        return None if job_entry is None else job_entry.job
