"""A node leaves for good: it gives up its seat, its workers end, and it is forgotten (Leaving is a state)."""

from __future__ import annotations

from msgspec.structs import replace

from rendezvousd.core.job import Job
from rendezvousd.core.membership.admit import block
from rendezvousd.core.membership.breaking import add_cause, end_membership, give_up_seat, is_missed
from rendezvousd.core.membership.cause import Cause, CauseKind
from rendezvousd.core.membership.counts import update_node
from rendezvousd.core.membership.node import Departure, Node, NodeReport, NodeUid, OfferState
from rendezvousd.core.membership.state import MembershipEnd
from rendezvousd.core.settings import Limits


def leave(job: Job, uid: NodeUid, departure: Departure, limits: Limits, now: float) -> Job:
    """Begin the departure of the node `uid`. It gives up its seat at once, which breaks a round that still needs it. It
    stays in `job.nodes` until its workers are gone, and then moves to `job.gone`.

    Rule "Leaving is a state": A node that leaves gives up its seat at once. The daemon waits until its workers are
    gone, and does not admit this launcher again.
    Why: A late heartbeat would bring the node back.
    Checked in tests/daemon/unit/core/failures/test_root_cause.py.

    For example, a launcher gets SIGTERM and reports `leaving`. The other members stop at once, but the next round waits
    until this node reports that no worker is alive.
    """
    node = job.nodes.get(uid)
    if node is None:
        return job
    if node.leaving is None:
        missed = is_missed(job, uid)  # before anything else changes
        node = replace(node, leaving=departure)
        member = node.member
        job = update_node(give_up_seat(job, uid, MembershipEnd.LEFT), node, now)
        if member and missed:
            kind = CauseKind.NODE_REMOVED if departure.removed else CauseKind.NODE_LEFT
            did = f"was removed by {departure.by}" if departure.removed else "left"
            text = f"node {node.name} {did}" + (f": {departure.reason}" if departure.reason else "")
            job = add_cause(job, Cause(kind=kind, at=now, text=text, uid=uid, name=node.name), now)
        node = job.nodes[uid]
    return job if node.offer_state is OfferState.BUSY else depart(job, uid, MembershipEnd.LEFT, limits)


def depart(job: Job, uid: NodeUid, end: MembershipEnd, limits: Limits) -> Job:
    """Finish the departure of a leaving node: record `end` for its membership, and move it to `job.gone`, so that it is
    never admitted again."""
    leaving = job.nodes[uid].leaving
    assert leaving is not None
    return block(end_membership(job, uid, end), uid, leaving, limits)


def is_still_busy(job: Job, report: NodeReport) -> bool:
    """Return whether a node in `job.gone` reports live workers of the last round. That happens if it was lost while it
    left."""
    round_, worker_group = job.round, report.worker_group
    if job.ending is not None or round_ is None or report.uid not in round_.index or worker_group is None:
        return False
    return worker_group.alive > 0 and worker_group.round_uid == round_.uid


def take_back(job: Job, report: NodeReport, now: float) -> Job:
    """Move the reporting node from `job.gone` back to `job.nodes`, still leaving, so that the next round waits until
    its workers have ended."""
    leaving = job.gone[report.uid]
    node = Node(uid=report.uid, name=report.name, arrival=job.arrivals, spec=report.spec, leaving=leaving)
    return update_node(replace(job, gone=job.gone.delete(report.uid), arrivals=job.arrivals + 1), node, now)
