"""Nodes that stop taking part without leaving (Bounded waits).

A *lost* node has no lease, and may return. An *overdue* node is attached, but has missed the limit of a wait. A node
that is *gone* has left for good: `job.gone` has its tombstone.

    from      when                                  to        its seat                can this launcher return?
    attached  its stream breaks                     attached  kept, without an offer  within the reconnect grace
    attached  its lease expires in a running round  silent    kept; see failures/     as a member
    attached  its lease expires otherwise           lost      given up                as a newcomer
    attached  it has closed its stream for good     lost      given up; round breaks  as a newcomer
    attached  it reports, but misses a limit        overdue   given up in a break     with its next offer
    attached  it leaves, or is removed              leaving   given up                no
    leaving   its workers or its lease have ended   gone      none                    no
"""

from __future__ import annotations

from msgspec.structs import replace

from rendezvousd.core.events import NodeLost, StreamBroke
from rendezvousd.core.job import Job
from rendezvousd.core.membership import leaves, worker_lease
from rendezvousd.core.membership.breaking import add_cause, end_membership, give_up_seat, is_missed
from rendezvousd.core.membership.cause import LONG_AGO_S, Cause, CauseKind
from rendezvousd.core.membership.counts import drop_node, offer_state, sooner, stop_due_at, update_node
from rendezvousd.core.membership.leaves import depart
from rendezvousd.core.membership.node import KeepsWorkers, Node, NodeUid, OfferState
from rendezvousd.core.membership.state import MembershipEnd
from rendezvousd.core.settings import Limits


def stream_broke(job: Job, event: StreamBroke, now: float) -> Job:
    """Remove the offer of a node whose stream broke: no round may be sealed with a node that may be dead.

    A node that has read the outcome of its job closes its stream because it exits. It is dropped at once.
    """
    node = job.nodes.get(event.uid)
    if node is not None and job.ending is not None and node.outcome_seen and node.offer_state is not OfferState.BUSY:
        return drop_node(job, event.uid)
    return job if node is None or node.offer is None else update_node(job, replace(node, offer=None), now)


def lose(job: Job, event: NodeLost, limits: Limits, now: float) -> Job:
    """Remove a node whose lease has expired. If it had a seat that the round still needs, the round breaks, with a
    cause that is dated to the node's last message. The launcher may join again, unless it was leaving or being
    drained."""
    node = job.nodes.get(event.uid)
    if node is None:
        return job
    job = worker_lease.wait_for_lost(job, event, now)
    text = f"node {node.name} was lost: {event.why}"
    at = _lost_at(job, node, now - event.silent_s)
    cause = Cause(kind=CauseKind.NODE_LOST, at=at, text=text, uid=event.uid, name=node.name)
    if node.leaving is not None and node.drain is None:  # it does not return
        if _may_explain_failure(job, node):
            job = add_cause(job, cause, now)
        return leaves.depart(job, event.uid, MembershipEnd.LOST, limits)
    if node.drain is not None:
        return _lose_drained(job, node, cause, limits, now)
    return _remove_lost(job, event.uid, cause, now)


def _may_explain_failure(job: Job, node: Node) -> bool:
    """Return whether a leaving member may have died before the failure that broke its round.

    An operator can remove a node that is dead, but still has its lease.
    """
    round_ = job.round
    if round_ is None or round_.cause is None or not round_.cause.kind.is_failure:
        return False
    return node.uid in round_.index and node.uid not in round_.ends


def _lost_at(job: Job, node: Node, silent_since: float) -> float:
    """Return from when a node counts as lost. One that has never reported to this leader may have died with the last
    one, so its loss comes before all failures, unless the record shows that it has outlived the break."""
    round_ = job.round
    if not node.inherited or round_ is None:
        return silent_since
    if node.uid in round_.ends or node.uid == round_.outlived or any(cause.uid == node.uid for cause in round_.causes):
        return max((silent_since, *(cause.at for cause in round_.causes)))
    return silent_since - LONG_AGO_S


def _remove_lost(job: Job, uid: NodeUid, cause: Cause, now: float) -> Job:
    """Drop the lost node `uid`, and mark its membership as LOST. `cause` breaks the round if the node still had its
    seat.

    A member that sat out or was overdue counts as lost too, so that the job is kept for its return (Lost nodes).
    """
    round_, missed = job.round, is_missed(job, uid)
    job = drop_node(job, uid)
    if round_ is None or uid not in round_.index:
        return job
    job = replace(job, round=replace(round_, given_up=round_.given_up.set(uid, MembershipEnd.LOST)))
    job = end_membership(job, uid, MembershipEnd.LOST)
    return add_cause(job, cause, now) if missed and uid not in round_.given_up else job


def give_up_overdue(job: Job, now: float) -> Job:
    """Give up each node that has missed its deadline `due_at`, and end each pause that is over. It looks at every node,
    but only when `job.scan_at` has come.

    Rule "Bounded waits": Every wait for a node has a limit. At the limit the node gives up its seat.
    Why: One hung node must not stop the others.
    Checked in tests/daemon/unit/core/membership/test_sealing.py.

    A node has its `--shutdown-timeout` and a lease to stop its workers, and then `--offer-timeout` to be ready.

    For example, a worker in uninterruptible sleep survives SIGKILL, and its node keeps reporting it. The next round
    forms without that node.
    """
    if job.scan_at is None or now < job.scan_at:
        return job
    for node in list(job.nodes.values()):
        if node.cooling_until_at is not None and now >= node.cooling_until_at:
            job = update_node(job, replace(node, cooling_until_at=None), now)
            node = job.nodes[node.uid]
        if node.due_at is not None and now >= node.due_at and not node.overdue:
            job = give_up(job, node, now)
    scan_at = None
    for node in job.nodes.values():
        scan_at = sooner(scan_at, node)
    return replace(job, scan_at=scan_at)


def give_up(job: Job, node: Node, now: float) -> Job:
    """Mark `node` as overdue and take its seat, so that the next round does not wait for it. A node that keeps its
    workers on purpose gets a new deadline instead."""
    if is_waited_for(job, node):
        return wait_again(job, node, now)
    if job.ending is None:
        job = worker_lease.wait_for_node(job, node, now)
    if job.ending is None and job.running is None:
        job = end_membership(give_up_seat(job, node.uid, MembershipEnd.OVERRUN), node.uid, MembershipEnd.OVERRUN)
    # the offer state must be the one in which the node is overdue, or update_node would treat it as a change
    return update_node(job, replace(node, overdue=True, member=False, offer_state=offer_state(job, node)), now)


def _lose_drained(job: Job, node: Node, cause: Cause, limits: Limits, now: float) -> Job:
    """Move a node to `job.gone` that was lost while it was being drained. `cause`, its loss, is added to the round
    unless its membership had ended."""
    round_ = job.round
    if node.leaving is None:
        node = replace(node, leaving=node.drain)
        job = update_node(give_up_seat(job, node.uid, MembershipEnd.LOST), node, now)
    if round_ is not None and node.uid in round_.index and node.uid not in round_.ends:
        job = add_cause(job, cause, now)  # other workers may have failed because of it
    return depart(job, node.uid, MembershipEnd.LOST, limits)


def is_waited_for(job: Job, node: Node) -> bool:
    """Return whether the next round waits for `node` beyond its deadline, because it keeps its workers on purpose. Its
    launcher enforces the limits."""
    if node.keeps_workers is KeepsWorkers.NO or node.offer_state is not OfferState.BUSY or job.ending is not None:
        return False
    group = node.worker_group
    is_of_last_round = group is not None and job.round is not None and group.round_uid == job.round.uid
    return node.member or (node.keeps_workers is KeepsWorkers.ALWAYS and is_of_last_round)


def wait_again(job: Job, node: Node, now: float) -> Job:
    """Give `node` a new deadline for stopping its workers, as if their stop began now."""
    return update_node(job, replace(node, due_at=stop_due_at(job, node, now)), now)
