"""Nodes that stop taking part without leaving (Bounded waits).

A *lost* node has no lease, and may return. An *overdue* node is attached, but has missed the limit of a wait. A node
that is *gone* has left for good: report.py keeps its tombstone.

    from      when                                  to        its seat                can this launcher return?
    attached  its stream breaks                     attached  kept, without an offer  within the reconnect grace
    attached  its lease expires in a running round  silent    kept; see silence.py    as a member
    attached  its lease expires otherwise           lost      given up                as a newcomer
    attached  it has closed its stream for good     lost      given up; round breaks  as a newcomer
    attached  it reports, but misses a limit        overdue   given up in a break     with its next offer
    attached  it leaves, or is removed              leaving   given up                no
    leaving   its workers or its lease have ended   gone      none                    no
"""

from __future__ import annotations

from msgspec.structs import replace

from rendezvousd.core.counts import drop_node, offer_state, sooner, update_node
from rendezvousd.core.events import NodeLost, StreamBroke
from rendezvousd.core.model import LONG_AGO_S, Cause, CauseKind, Job, MembershipEnd, Node, NodeUid, OfferState
from rendezvousd.core.rules import agreed_stop, health, notifier, report, work, worker_lease
from rendezvousd.core.rules.root_cause import add_cause, end_membership, give_up_seat, is_missed
from rendezvousd.core.settings import Limits
from rendezvousd.core.work import Reached


def stream_broke(job: Job, event: StreamBroke, now: float) -> Job:
    """Remove the offer of a node whose stream broke: no round may be sealed with a node that may be dead.

    A node that has read the outcome of its job closes its stream because it exits. It is dropped at once.
    """
    node = job.nodes.get(event.uid)
    if node is not None and job.ending is not None and node.outcome_seen and node.offer_state is not OfferState.BUSY:
        return drop_node(job, event.uid)
    return job if node is None or node.offer is None else update_node(job, replace(node, offer=None), now)


def lose(job: Job, event: NodeLost, limits: Limits, now: float) -> Job:
    """Return the job without a node whose lease has expired."""
    node = job.nodes.get(event.uid)
    if node is None:
        return job
    job = worker_lease.wait_for_lost(job, event, now)
    if event.step is not None and node.worker_group is not None:
        job = work.note_reached(job, Reached(node.worker_group.round, is_exact=False, step=event.step))
    text = f"node {node.name} was lost: {event.why}"
    at = _lost_at(job, node, now - event.silent_s)
    cause = Cause(kind=CauseKind.NODE_LOST, at=at, text=text, uid=event.uid, name=node.name)
    if node.leaving is not None and node.drain is None:  # it does not return
        if _may_explain_failure(job, node):
            job = add_cause(job, cause, now)
        return report.depart(job, event.uid, MembershipEnd.LOST, limits)
    if job.ending is None and is_missed(job, node.uid):
        job = notifier.note_loss(job, node, event.why, now)
    if node.drain is not None:
        return agreed_stop.lose(job, node, cause, limits, now)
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
    """Return the job without the node. `cause` breaks the round if the node had a seat.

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
    """Return the job after giving up every wait that has expired. Looks at every node, but only when one is due.

    Rule "Bounded waits": Every wait for a node has a limit. At the limit the node gives up its seat.
    Why: One hung node must not stop the others.
    Checked in tests/daemon/unit/core/rules/test_sealing.py.

    A node has its `--shutdown-timeout` and a lease to stop its workers, and then `--offer-timeout` to be ready.
    """
    if job.scan_at is None or now < job.scan_at:
        return job
    for node in list(job.nodes.values()):
        if node.cooling_until_at is not None and now >= node.cooling_until_at:
            job = update_node(job, replace(node, cooling_until_at=None), now)
            node = job.nodes[node.uid]
        if node.due_at is not None and now >= node.due_at and not node.overdue:
            job = _give_up(job, node, now)
    scan_at = None
    for node in job.nodes.values():
        scan_at = sooner(scan_at, node)
    return replace(job, scan_at=scan_at)


def give_up_dumping(job: Job, now: float) -> Job:
    """Return the job that no longer waits for the core dump of its root cause, if a spare can take that seat.

    Rule "Core dump": A node that only waits for the core dumps of its workers gives its seat to a ready spare.
    Why: A dump can take minutes, and its process runs no more code.
    Checked in tests/daemon/unit/core/rules/test_vitals.py.
    """
    round_ = job.round
    if round_ is None or job.running is not None or job.ending is not None or job.counts.busy != 1:
        return job
    node = job.nodes.get(round_.causes[0].uid) if round_.causes and job.counts.newcomers_ready else None
    if node is None or node.overdue or node.offer_state is not OfferState.BUSY or node.work is None:
        return job
    may_have_step = node.work.rescues or job.counts.armed or job.counts.rescuers
    if not node.work.vitals.only_dumps or may_have_step or not health.has_spare_for(job, node):
        return job
    return _give_up(job, node, now)


def _give_up(job: Job, node: Node, now: float) -> Job:
    if work.is_waited_for(job, node):
        return work.wait_again(job, node, now)
    if job.ending is None:
        job = worker_lease.wait_for_node(job, node, now)
    if job.ending is None and job.running is None:
        job = end_membership(give_up_seat(job, node.uid, MembershipEnd.OVERRUN), node.uid, MembershipEnd.OVERRUN)
    # the offer state must be the one in which the node is overdue, or update_node would treat it as a change
    return update_node(job, replace(node, overdue=True, member=False, offer_state=offer_state(job, node)), now)
