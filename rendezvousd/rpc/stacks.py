"""GetStacks: what the workers of a job do at this moment."""

from __future__ import annotations

import asyncio

from rendezvousd.core.errors import NotRunning
from rendezvousd.core.events import StacksRequested
from rendezvousd.core.rules import hangs
from rendezvousd.engine.actor import Engine
from rendezvousd.v1 import rendezvous_pb2 as pb
from rendezvousd.v1.values import evidence_pb

POLL_S = 0.05


async def get_stacks(engine: Engine, run_id: str) -> pb.GetStacksReply:
    """Ask all nodes, and return the replies by rank. Takes as long as a hang check. Raises NotRunning."""
    await engine.apply(run_id, StacksRequested())
    round_ = engine.job_entry(run_id).job.running
    while round_ is not None:
        if round_.hang_check.due_at is None:
            found = hangs.evidence(engine.job_entry(run_id).job, round_)
            return pb.GetStacksReply(
                workers=[
                    pb.WorkerStack(node_name=seat.name, evidence=evidence_pb(it))
                    for _, (it, seat) in sorted(found.items())
                ]
            )
        await asyncio.sleep(POLL_S)
        round_ = engine.job_entry(run_id).job.running
    raise NotRunning(f"job {run_id!r} has no running round")
