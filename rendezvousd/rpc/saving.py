"""Save: the result of an operator's request for a checkpoint."""

from __future__ import annotations

import asyncio

from rendezvousd.core.errors import NotRunning
from rendezvousd.core.job import Job
from rendezvousd.core.scaling import saves
from rendezvousd.engine.actor import Engine
from rendezvousd.v1 import rendezvous_pb2 as pb
from rendezvousd.v1.values import escaped_path

POLL_S = 0.02
WAIT_S = 2.0  # of one call. A save may take minutes, and the wait for a regular checkpoint hours


async def result(engine: Engine, request: pb.SaveRequest, ticket: int) -> pb.SaveReply:
    """Return the result as soon as there is one, and after WAIT_S at the latest. Raises NotRunning."""
    until_at = engine.now() + WAIT_S
    while True:
        job = engine.job_entry(request.run_id).job
        reply = _of_stop(job, ticket) if request.stop else _of_request(job, ticket)
        if reply.is_over or engine.now() >= until_at:
            return reply
        await asyncio.sleep(POLL_S)


def _of_request(job: Job, ticket: int) -> pb.SaveReply:
    order = next((request.order for request in job.scaling.requests if request.order.id == ticket), None)
    if order is None:
        raise NotRunning("the daemon has changed, so the result of this save is not known")
    path = "" if order.refusal else escaped_path(order.path)
    return pb.SaveReply(ticket=ticket, is_over=order.is_over, path=path, refusal=order.refusal)


def _of_stop(job: Job, number: int) -> pb.SaveReply:
    """Return the checkpoint with which the round with this number has ended."""
    if job.ending is None and job.running is not None and job.running.number == number:
        return pb.SaveReply(ticket=number)
    if not job.scaling.is_drain_saved:
        cause = job.ending.cause if job.ending is not None else job.round.cause if job.round else None
        why = "the workers have ended without a new checkpoint" + (f": {cause.line}" if cause else "")
        return pb.SaveReply(ticket=number, is_over=True, refusal=why)
    request, newest = saves.last_request(job), job.scaling.checkpoints.newest
    if request is not None and request.is_for_change and not request.order.refusal:
        return pb.SaveReply(ticket=number, is_over=True, path=escaped_path(request.order.path))
    is_new = newest is not None and newest.round == number  # `--rescue` keeps its steps elsewhere
    return pb.SaveReply(ticket=number, is_over=True, path=escaped_path(newest.path) if newest and is_new else "")
