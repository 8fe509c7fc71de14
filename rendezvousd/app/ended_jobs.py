"""What is left of an ended job: its account in this daemon, and the page for the report that one launcher writes."""

from __future__ import annotations

import asyncio
import logging
from functools import partial

from rendezvousd.common.text import cut, one_line
from rendezvousd.core.errors import NoSuchNode
from rendezvousd.core.job import Job
from rendezvousd.core.membership.node import NodeUid
from rendezvousd.core.status import job_reports
from rendezvousd.core.status.history import JobEventKind
from rendezvousd.engine.actor import Engine
from rendezvousd.engine.history import Recorded
from rendezvousd.engine.leader_gate import LeaderGate
from rendezvousd.http import rounds
from rendezvousd.leader.make_account import account_of, page_of
from rendezvousd.rpc.status import Context, refusals
from rendezvousd.rpc.views import last_view
from rendezvousd.v1 import rendezvous_pb2 as pb

log = logging.getLogger("rendezvousd.ended_jobs")
REPLACED = "it was replaced by a new submission"
PATH_BYTES = 4096


class EndedJobs:
    """Keeps an account of each job that an engine of this gate forgets, and answers ClaimReport."""

    def __init__(self, leader_gate: LeaderGate) -> None:
        self._leader_gate = leader_gate
        leader_gate.on_open.append(self._follow)

    def _follow(self, engine: Engine) -> None:
        engine.on_forget.append(partial(self._keep, engine))
        engine.history.on_event.append(self._revive)

    def _keep(self, engine: Engine, job: Job) -> None:
        if job.ending is None and not job.watermark.round:
            return
        try:
            self._leader_gate.accounts.add(account_of(engine, job, REPLACED, engine.history.unix()))
        except Exception:  # the next job with this run id must not suffer
            log.exception("the account of the job is not kept", extra={"run_id": job.run_id})

    def _revive(self, recorded: Recorded) -> None:
        """Drop the account of a job whose nodes have returned late."""
        if recorded.event.kind is JobEventKind.NODE_JOINED:
            self._leader_gate.accounts.discard(recorded.job_uid)

    async def claim_report(self, request: pb.ClaimReportRequest, context: Context) -> pb.ClaimReportReply:
        async with refusals(context):
            engine = self._leader_gate.engine
            job_entry = engine.job_entry(request.run_id)
            job = job_entry.job
            uid = NodeUid(request.node_uid)
            if uid not in job.nodes and (job.round is None or uid not in job.round.index):
                raise NoSuchNode("only a node of the job can write its report")
            if request.path:
                name = job.nodes[uid].name if job.round is None or uid in job.nodes else job.round.seat_of(uid).name
                engine.history.add_last_words(job, report=f"{cut(one_line(request.path), PATH_BYTES)} on {name}")
                return pb.ClaimReportReply()
            claim = (job.uid, job.watermark.round)
            if job_entry.reported_round == claim:
                return pb.ClaimReportReply()
            age_s = max(sum(engine.history.time_spent(job).values()), request.uptime_ms / 1000)
            if not job_reports.is_due(job, age_s, (recorded.event for recorded in engine.history.of(job))):
                return pb.ClaimReportReply()
            await asyncio.sleep(job_reports.wait_s(job, uid))
            if job_entry.reported_round == claim:
                return pb.ClaimReportReply()
            job_entry.reported_round = claim
            causes = rounds.details_for_nodes(engine.history.timeline(job))
            return pb.ClaimReportReply(page=page_of(engine, job, last_view(engine, job), causes=causes))
