"""GetStacks: what the workers of a job do at this moment."""

from __future__ import annotations

import asyncio

from rendezvousd.common.model import WorkerEvidence
from rendezvousd.core.diagnosis import hang_checks
from rendezvousd.core.errors import NotRunning
from rendezvousd.core.events import StacksRequested
from rendezvousd.core.job import Job
from rendezvousd.core.membership.state import Seat
from rendezvousd.core.round import Round
from rendezvousd.engine.actor import Engine
from rendezvousd.v1 import rendezvous_pb2 as pb
from rendezvousd.v1.values import evidence_pb

POLL_S = 0.05


async def get_stacks(engine: Engine, run_id: str) -> pb.GetStacksReply:
    """Ask all nodes, and return the replies by rank. Takes as long as a hang check. Raises NotRunning."""
    await engine.apply(run_id, StacksRequested())
    due_at = engine.now() + hang_checks.REPLIES_S
    round_ = engine.job_entry(run_id).job.running
    while round_ is not None:
        if round_.hang_check.due_at is None:
            found = hang_checks.evidence(engine.job_entry(run_id).job, round_)
            workers = [
                pb.WorkerStack(node_name=seat.name, evidence=evidence_pb(it)) for _, (it, seat) in sorted(found.items())
            ]
            return pb.GetStacksReply(workers=[*workers, *await _of_services(engine, run_id, round_, due_at)])
        await asyncio.sleep(POLL_S)
        round_ = engine.job_entry(run_id).job.running
    raise NotRunning(f"job {run_id!r} has no running round")


async def _of_services(engine: Engine, run_id: str, round_: Round, due_at: float) -> list[pb.WorkerStack]:
    """Return the replies of the services, for which the check itself does not wait."""
    seats = [seat for seat in round_.services if seat.uid not in round_.ends]
    while True:
        replies = [_reply_of(engine.job_entry(run_id).job, round_, seat) for seat in seats]
        if None not in replies or engine.now() >= due_at:
            break
        await asyncio.sleep(POLL_S)
    return [
        pb.WorkerStack(node_name=seat.name, service=seat.role, evidence=None if reply is None else evidence_pb(reply))
        for seat, reply in zip(seats, replies, strict=True)
    ]


def _reply_of(job: Job, round_: Round, seat: Seat) -> WorkerEvidence | None:
    node = job.nodes.get(seat.uid)
    group = None if node is None else node.worker_group
    if group is None or group.round_uid != round_.uid or group.hang is None:
        return None
    return next(iter(group.hang.workers), None) if group.hang.check == round_.hang_check.number else None
