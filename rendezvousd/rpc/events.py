"""The WatchEvents call."""

from __future__ import annotations

from collections.abc import AsyncIterator

from rendezvousd.core.errors import LimitExceeded, NotLeader
from rendezvousd.core.status.history import Activity, JobEventKind
from rendezvousd.engine.actor import Engine
from rendezvousd.engine.history import Recorded
from rendezvousd.engine.leader_gate import STOPPED, LeaderGate
from rendezvousd.rpc.own_jobs import CALLER
from rendezvousd.rpc.permissions import may_see
from rendezvousd.rpc.replies import CAUSES
from rendezvousd.rpc.status import Context, refusals
from rendezvousd.v1 import rendezvous_pb2 as pb

READERS_MAX = 256  # streams that follow events; each may be some thousand events behind

KIND_NUMBERS = {kind: pb.JobEventKind.Value(f"JOB_EVENT_{kind.name}") for kind in JobEventKind}
ACTIVITY_NUMBERS = {activity: pb.Activity.Value(f"ACTIVITY_{activity.name}") for activity in Activity}


class EventStreams:
    """Sends recorded events, and new ones."""

    def __init__(self, leader_gate: LeaderGate) -> None:
        self._leader_gate = leader_gate
        self._open = 0

    async def watch_events(self, request: pb.WatchEventsRequest, context: Context) -> AsyncIterator[pb.JobEvent]:
        async with refusals(context):
            engine = self._leader_gate.engine
            if request.run_id:
                engine.job_entry(request.run_id)
            if self._open >= READERS_MAX:
                raise LimitExceeded(f"{READERS_MAX} streams follow events, which is the limit")
            after = (request.job_uid, request.after_seq)
            reader = engine.history.read(request.run_id, after, follow=request.follow)
            self._open += 1
            try:
                while (recorded := await reader.next()) is not None:
                    if may_see(recorded.run_id) and CALLER.get().owns(_users(engine, recorded)):
                        yield event_pb(recorded)
                if reader.too_slow:
                    raise LimitExceeded("this stream was read too slowly; resume after the last event")
                if request.follow:
                    raise NotLeader(STOPPED)
            finally:
                self._open -= 1
                engine.history.close(reader)


def _users(engine: Engine, recorded: Recorded) -> tuple[int, ...]:
    """Return the users of an event's job, which may have been dropped or replaced since."""
    job_entry = engine.job_entries.get(recorded.run_id)
    if job_entry is not None and job_entry.job.uid == recorded.job_uid:
        return job_entry.job.identity.users
    return recorded.users


def event_pb(recorded: Recorded) -> pb.JobEvent:
    event = recorded.event
    return pb.JobEvent(
        run_id=recorded.run_id,
        job_uid=recorded.job_uid,
        seq=recorded.seq,
        unix_ms=int(recorded.unix_s * 1000),
        kind=KIND_NUMBERS[event.kind],
        text=event.text,
        round=event.round,
        node_name=event.node,
        by=event.by,
        cause=pb.CAUSE_KIND_UNSPECIFIED if event.cause is None else CAUSES[event.cause],
        restarts_used=event.restarts_used,
    )
