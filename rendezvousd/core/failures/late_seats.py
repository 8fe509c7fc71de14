"""Workers that are started without a round, and fail before they have reached their loop (Failed set-up)."""

from __future__ import annotations

from msgspec.structs import replace

from rendezvousd.common.alert_kinds import SET_UP
from rendezvousd.core.diagnosis import alerts
from rendezvousd.core.job import Job
from rendezvousd.core.membership import leaves
from rendezvousd.core.membership.node import Departure, NodeUid, OfferState
from rendezvousd.core.settings import Limits


def charge(job: Job, uid: NodeUid, limits: Limits, now: float) -> Job:
    """Use one restart if the node `uid` reports that a worker, which it started without a seat while the others train,
    has failed in its set-up. If no restart is left, the node leaves.

    Rule "Failed set-up": A worker that fails or hangs before its node has a seat uses a restart, and breaks no round.
    If no restart is left, its node leaves with the worker's exit code.
    Why: The others train well without it, but a broken set-up must not be repeated for ever.
    Checked in tests/daemon/unit/core/failures/test_late_seats.py.

    The node names the count of restarts that it knew. So a repeated report uses none, also at the next leader.
    """
    node, used = job.nodes.get(uid), job.watermark.restarts_used
    late = None if node is None or node.work is None else node.work.late_seat
    if node is None or late is None or not late.failure or late.restarts_used != used or job.ending is not None:
        return job
    if node.leaving is not None or node.offer_state is OfferState.RUNNING:
        return job
    text = f"the set-up on {node.name} has failed: {late.failure}"
    if used >= job.spec.max_restarts:
        gone = Departure(by="", reason="its set-up has failed, and no restart is left", exit_code=late.exit_code or 1)
        return leaves.leave(alerts.add(job, SET_UP, f"{text}; no restart is left"), uid, gone, limits, now)
    job = alerts.add(job, SET_UP, f"{text}; restart {used + 1}/{job.spec.max_restarts}")
    return replace(job, watermark=replace(job.watermark, restarts_used=used + 1))
