"""What is left of an ended job: its account in this daemon, and the page for the report that one launcher writes."""

from __future__ import annotations

import asyncio
import logging
import zlib
from functools import partial
from typing import Any

from rendezvousd.common.text import cut, headline
from rendezvousd.core import reports
from rendezvousd.core.errors import NoSuchNode
from rendezvousd.core.model import Job, NodeUid
from rendezvousd.engine.accounts import Account
from rendezvousd.engine.actor import Engine
from rendezvousd.engine.leader_gate import LeaderGate
from rendezvousd.http import rounds, shown
from rendezvousd.rpc.events import event_pb
from rendezvousd.rpc.status import Context, refusals
from rendezvousd.rpc.views import last_view
from rendezvousd.v1 import rendezvous_pb2 as pb

log = logging.getLogger("rendezvousd.ended_jobs")
EXCEPTION_BYTES = 300  # in a list of jobs


class EndedJobs:
    """Keeps an account of each job that an engine of this gate forgets, and answers ClaimReport."""

    def __init__(self, leader_gate: LeaderGate) -> None:
        self._leader_gate = leader_gate
        leader_gate.on_open.append(lambda engine: engine.on_forget.append(partial(self._keep, engine)))

    def _keep(self, engine: Engine, job: Job) -> None:
        if job.ending is None and not job.watermark.round:
            return
        try:
            self._leader_gate.accounts.add(_account(engine, job))
        except Exception:  # the next job with this run id must not suffer
            log.exception("the account of the job is not kept", extra={"run_id": job.run_id})

    async def claim_report(self, request: pb.ClaimReportRequest, context: Context) -> pb.ClaimReportReply:
        async with refusals(context):
            engine = self._leader_gate.engine
            job_entry = engine.job_entry(request.run_id)
            job = job_entry.job
            uid = NodeUid(request.node_uid)
            if uid not in job.nodes and (job.round is None or uid not in job.round.index):
                raise NoSuchNode("only a node of the job can write its report")
            claim = (job.uid, job.watermark.round)
            if job_entry.reported_round == claim:
                return pb.ClaimReportReply()
            age_s = max(sum(engine.history.time_spent(job).values()), request.uptime_ms / 1000)
            if not reports.is_due(job, age_s, (recorded.event for recorded in engine.history.of(job))):
                return pb.ClaimReportReply()
            await asyncio.sleep(reports.wait_s(job, uid))
            if job_entry.reported_round == claim:
                return pb.ClaimReportReply()
            job_entry.reported_round = claim
            causes = rounds.details_for_nodes(engine.history.timeline(job))
            return pb.ClaimReportReply(page=_page(engine, job, last_view(engine, job), causes=causes))


def _account(engine: Engine, job: Job) -> Account:
    view = last_view(engine, job)
    if job.ending is None:
        _mark_replaced(view)
        view.ended_unix_ms = int(engine.history.unix() * 1000)
    events = map(event_pb, engine.history.of(job))
    message = pb.Account(job=view, events=events, ended_unix_ms=view.ended_unix_ms)
    timeline = engine.history.timeline(job)
    causes = {number: rounds.details(timeline, str(number), with_stacks=True) for number in timeline.rounds}
    page = _page(engine, job, view)
    for field in ("nodes", "descriptions", "break_cause"):
        view.ClearField(field)
    if view.ended.root_cause.HasField("failure"):
        exception = cut(headline(view.ended.root_cause.failure.text), EXCEPTION_BYTES)
        view.ended.root_cause.failure.CopyFrom(pb.Failure(text=exception))
    return Account(
        run_id=job.run_id,
        job_uid=job.uid,
        ended_unix_s=view.ended_unix_ms / 1000,
        summary=view.SerializeToString(),
        message=zlib.compress(message.SerializeToString()),
        page=zlib.compress(page),
        causes=zlib.compress(shown.encode(causes)),
        users=job.users,
    )


def _mark_replaced(view: pb.JobView) -> None:
    view.phase = pb.JOB_ENDED
    view.ended.outcome = pb.OUTCOME_CLOSED
    view.explain = "it was replaced by a new submission"
    if view.break_cause.text:
        view.explain += f"; the last round broke because {view.break_cause.text}"
    view.ClearField("waits_for")
    view.ClearField("left_ms")


def _page(engine: Engine, job: Job, view: pb.JobView, **more: Any) -> bytes:
    history = engine.history
    more |= shown.beyond_view(job, history)
    return shown.job_with_nodes(view.SerializeToString(), history.time_spent(job), history.of(job), more)
