"""Apply the report of a node (Offer, Root cause, Success is kept, Leaving is a state, Unreachable peers)."""

from __future__ import annotations

from msgspec.structs import replace

from rendezvousd.common.model import ALONE, UNREADY, RoundUid, StopPromise, WorkerGroupPhase
from rendezvousd.common.paths import HOST_NETWORK, may_be_docker
from rendezvousd.core.counts import update_node
from rendezvousd.core.differences import cure_for_shared
from rendezvousd.core.exit_text import describe_end
from rendezvousd.core.model import (
    NO_PROMISE,
    Cause,
    CauseKind,
    Departure,
    Failure,
    Job,
    MembershipEnd,
    Node,
    NodeReport,
    NodeUid,
    OfferState,
    WorkerGroupStatus,
)
from rendezvousd.core.rules import bad_hosts, hangs, health, releases, services, vitals, work, worker_lease
from rendezvousd.core.rules.admit import admit, block, merge_watermark, yield_to, yields_to
from rendezvousd.core.rules.recover import add_report
from rendezvousd.core.rules.root_cause import (
    add_cause,
    end_membership,
    give_up_seat,
    has_saved,
    is_missed,
    restate_cause,
)
from rendezvousd.core.settings import Limits
from rendezvousd.core.users import with_user

# How a membership ended, by the phase of the worker group. STARTING, RUNNING and STOPPING are not ends.
ENDS = {
    WorkerGroupPhase.SUCCEEDED: MembershipEnd.SUCCEEDED,
    WorkerGroupPhase.FAILED: MembershipEnd.FAILED,
    WorkerGroupPhase.STOPPED: MembershipEnd.STOPPED,
    WorkerGroupPhase.LEASE_EXPIRED: MembershipEnd.STOPPED,
    WorkerGroupPhase.DRAINED: MembershipEnd.STOPPED,
}


def apply(job: Job, report: NodeReport, limits: Limits, now: float) -> Job:
    """Return the job after this report. A report without changes changes nothing."""
    if report.uid in job.gone:
        if not _is_still_busy(job, report):
            return job
        job = _take_back(job, report, now)
    if yields_to(job, report, now):
        job = yield_to(job, report, now)
    job = merge_watermark(job, report, now)
    report = services.without_traits(report)
    job, node = _admitted(job, report, limits, now)
    if node is None:
        return job
    job = with_user(job, report)
    if job.command is None and report.command is not None:
        job = replace(job, command=report.command)
    if job.round is not None:
        reported = replace(node, worker_group=report.worker_group, offer=report.offer, health=report.health)
        job = _apply_worker_group(job, reported, node.worker_group, leaves=report.leaving is not None, now=now)
        node = job.nodes.get(report.uid, node)  # its offer state may have changed
    work_before = node.work
    node = replace(
        node,
        worker_group=report.worker_group,
        offer=report.offer,
        outcome_seen=job.ending is not None and report.outcome_seen == job.uid,
        submission=report.submission,
        entry=report.entry,
        command=report.command,
        release=report.release,
        rescue_wire=report.rescue_wire,
        in_process=report.in_process,
        reached=report.reached,
        health=report.health,
        work=report.work,
        description=report.description or node.description,
        paths=report.paths or node.paths,
        host=report.host,
        machine=report.machine,
        hosts_daemon=report.hosts_daemon,
        inherited=False,
        promise=_promise(job, report),
        unreachables=0
        if report.worker_group is not None and report.worker_group.phase is WorkerGroupPhase.RUNNING
        else node.unreachables,
    )
    fresh = node.offer_state is not OfferState.READY
    job = worker_lease.release(add_report(update_node(job, node, now), report, now), report)
    if report.work is not work_before or report.rescue_wire:  # idle nodes share one value
        job = work.apply(job, job.nodes[report.uid], work_before, now)
        job = vitals.apply(job, job.nodes[report.uid], work_before, now)
    job = bad_hosts.inherit(job, node, now)  # its predecessor may have gone since, or a memo may have come
    if fresh and job.nodes[report.uid].offer_state is OfferState.READY and job.running is not None:
        job = replace(job, last_arrival_at=now)  # the growth delay counts from the time when a node is ready
    if report.leaving is not None or node.leaving is not None:
        return leave(job, report.uid, Departure(by=node.name, reason=report.leaving or ""), limits, now)
    return job


def _admitted(job: Job, report: NodeReport, limits: Limits, now: float) -> tuple[Job, Node | None]:
    """Return the job and the reporting node, which may be new. None: it is refused."""
    before, job = job, services.take_options(job, report, now)
    refusals = releases.refusals(job, report) | services.refusals(job, report, has_new_options=job is not before)
    for uid, refusal in refusals.items():
        job = leave(job, uid, refusal, limits, now) if uid in job.nodes else block(job, uid, refusal, limits)
    if report.uid in job.nodes or report.uid in refusals:
        return job, job.nodes.get(report.uid)
    job, node = admit(job, report, limits, now)
    if node is None or not job.hosts.faults:
        return job, node
    node = replace(node, machine=report.machine)
    job = bad_hosts.inherit(job, node, now)
    return job, bad_hosts.with_pause(job, node, now)


def _is_still_busy(job: Job, report: NodeReport) -> bool:
    """Return whether workers of the last round live on a node that is gone: it was lost while it left."""
    round_, worker_group = job.round, report.worker_group
    if job.ending is not None or round_ is None or report.uid not in round_.index or worker_group is None:
        return False
    return worker_group.alive > 0 and worker_group.round_uid == round_.uid


def _take_back(job: Job, report: NodeReport, now: float) -> Job:
    """Return the job in which this node leaves again, so that the next round waits for its workers."""
    leaving = job.gone[report.uid]
    node = Node(uid=report.uid, name=report.name, arrival=job.arrivals, spec=report.spec, leaving=leaving)
    return update_node(replace(job, gone=job.gone.delete(report.uid), arrivals=job.arrivals + 1), node, now)


def _promise(job: Job, report: NodeReport) -> StopPromise:
    """Return the node's promise, if it is a member of the round that runs or is being recovered."""
    round_, worker_group = job.running or job.recovering, report.worker_group
    about_it = round_ is not None and worker_group is not None and worker_group.round_uid == round_.uid
    was_lost = job.running is not None and report.uid in job.running.given_up
    return report.promise if about_it and not was_lost else NO_PROMISE


def reapply(job: Job, node: Node, now: float) -> Job:
    """Return the job after applying the state of the node's processes again."""
    job = update_node(job, replace(node, worker_group=None), now)
    job = _apply_worker_group(job, node, None, leaves=node.leaving is not None, now=now)
    return update_node(job, replace(job.nodes[node.uid], worker_group=node.worker_group), now)


def leave(job: Job, uid: NodeUid, departure: Departure, limits: Limits, now: float) -> Job:
    """Return the job in which the node leaves: it gives up its seat at once, and the job waits for its processes.

    Rule "Leaving is a state": A node that leaves gives up its seat at once. The daemon waits until its workers are
    gone, and does not admit this launcher again.
    Why: A late heartbeat would bring the node back.
    Checked in tests/daemon/unit/core/rules/test_root_cause.py.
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
    """Return the job without the leaving node. The node is remembered and never admitted again."""
    leaving = job.nodes[uid].leaving
    assert leaving is not None
    return block(end_membership(job, uid, end), uid, leaving, limits)


def _apply_worker_group(job: Job, node: Node, before: WorkerGroupStatus | None, *, leaves: bool, now: float) -> Job:
    """Apply the state of the node's processes of the last round. `before`: the state that it reported before."""
    round_, worker_group = job.round, node.worker_group
    if round_ is None or node.uid not in round_.index:
        return job
    here = worker_group is not None and worker_group.round_uid == round_.uid
    if worker_group is not None and here and node.uid not in round_.given_up:
        before = before if before is not None and before.round_uid == round_.uid else None
        if worker_group.failures or worker_group.phase is WorkerGroupPhase.FAILED:
            job = _failures(job, node, worker_group, before, now)
        job = _troubles(job, node, worker_group, before, now)
        job = job if node.spec.is_service else hangs.apply(job, node, worker_group, now)
    if (end := _end(node, round_.uid, job.watermark.round_uid, leaves=leaves)) is None:
        return job
    if not leaves and health.awaits_check(job, node):
        return job
    if end is MembershipEnd.SUCCEEDED and node.spec.is_service:
        job = services.note_exit(job, node.uid)
    job = end_membership(job, node.uid, end)
    return _ended_alone(job, node, now) if end is MembershipEnd.STOPPED and not leaves else job


def _end(node: Node, round_uid: RoundUid, latest_uid: RoundUid, *, leaves: bool) -> MembershipEnd | None:
    """Return how the node's membership in this round ended, by its own report. None if it may not have ended.
    `latest_uid` may be a later round that an earlier daemon sealed."""
    worker_group = node.worker_group
    if (
        worker_group is not None
        and worker_group.alive
        and (worker_group.phase is not WorkerGroupPhase.SUCCEEDED or worker_group.round_uid != round_uid)
    ):
        return None  # processes that are left after all workers succeeded do not change the success
    if (
        worker_group is not None
        and worker_group.round_uid == round_uid
        and (end := ENDS.get(worker_group.phase)) is not None
    ):
        return end
    if node.offer is not None and node.offer.after in (round_uid, latest_uid):
        return MembershipEnd.STOPPED  # it started no process of this round and will start none
    return MembershipEnd.LEFT if leaves else None


def _failures(
    job: Job, node: Node, worker_group: WorkerGroupStatus, before: WorkerGroupStatus | None, now: float
) -> Job:
    """Add the failures that the node did not report before. One of a victim comes again if a peer has then finished."""
    reported = {f.rank: f.kind for f in before.failures} if before is not None else {}
    for failure in worker_group.failures:
        if failure.kind == ALONE and reported.get(failure.rank) == "":
            job = restate_cause(job, worker_failed(node, failure, now - failure.age_s), now)
        elif failure.rank not in reported:
            if failure.kind == UNREADY and job.round is not None and job.round.services:
                job = add_cause(job, services.too_late(job, failure, now - failure.age_s), now)
                continue
            if node.spec.is_service:  # a broken collective is then one of its own
                failure = replace(failure, likely_secondary=False)
            if failure.likely_secondary and not failure.kind and job.round is not None and job.round.done:
                failure = replace(failure, kind=ALONE)
            job = add_cause(job, worker_failed(node, failure, now - failure.age_s), now)
    if (
        worker_group.phase is WorkerGroupPhase.FAILED
        and not worker_group.failures
        and not (before is not None and before.phase is WorkerGroupPhase.FAILED)
    ):
        text = f"node {node.name} failed and reported no reason"
        job = add_cause(job, Cause(kind=CauseKind.WORKER_FAILED, at=now, text=text, uid=node.uid, name=node.name), now)
    return job


def _troubles(
    job: Job, node: Node, worker_group: WorkerGroupStatus, before: WorkerGroupStatus | None, now: float
) -> Job:
    """Add the cause if the round's bootstrap store has died or the node cannot reach it."""
    if worker_group.store_lost and not (before is not None and before.store_lost):
        text = f"the bootstrap store on node {node.name} died"
        job = add_cause(job, Cause(kind=CauseKind.STORE_LOST, at=now, text=text, uid=node.uid, name=node.name), now)
    if worker_group.master_unreachable and not (before is not None and before.master_unreachable):
        assert job.round is not None
        text = f"node {node.name} cannot reach the bootstrap store of {job.round.master.name}; {_why_apart(job, node)}"
        unreachable = job.round.unreachable | {node.uid}
        job = replace(job, round=replace(job.round, unreachable=unreachable))
        job = add_cause(job, Cause(kind=CauseKind.NETWORK, at=now, text=text, uid=node.uid, name=node.name), now)
    return job


def _why_apart(job: Job, node: Node) -> str:
    """Return why this node may not reach the master of the round."""
    assert job.round is not None
    master, address = job.round.master, job.round.seat_of(node.uid).address
    other = job.nodes.get(master.uid)
    if address == master.address and other is not None and other.host != node.host:
        return f"both have the address {address}; {cure_for_shared(address)}"
    if may_be_docker(master.address) and may_be_docker(address) and node.host not in ("", address):
        return f"{master.address} may be behind Docker's bridge; {HOST_NETWORK}"
    return (
        f"it is at {master.address} port {master.port}; "
        f"a firewall may block it, or {master.name} needs another --local-addr"
    )


def _ended_alone(job: Job, node: Node, now: float) -> Job:
    """Break the round if a member has no workers although it was not ordered to stop: the others cannot continue
    without it."""
    if job.running is None or node.uid in job.running.given_up:
        return job  # it was ordered to stop
    if has_saved(node, job.running):
        return job  # the others stop too
    if node.worker_group is None or node.worker_group.round_uid != job.running.uid:
        why = "reported that the round is over"
    elif node.worker_group.phase is WorkerGroupPhase.LEASE_EXPIRED:
        why = "stopped its workers because it reached no daemon"
    elif (version := node.counted.version) and job.running.scripts and version.content not in job.running.scripts:
        why = f"has another {version.name} than when the round began"
    else:
        why = "stopped its workers"
    cause = Cause(kind=CauseKind.NETWORK, at=now, text=f"node {node.name} {why}", uid=node.uid, name=node.name)
    return add_cause(job, cause, now)


def worker_failed(node: Node, failure: Failure, at: float) -> Cause:
    """Return the cause for a failed worker."""
    who = node.spec.part if node.spec.is_service else f"rank {failure.rank}"
    text = f"{who} on {node.name} {describe_end(failure)}"
    return Cause(kind=CauseKind.WORKER_FAILED, at=at, text=text, uid=node.uid, name=node.name, failure=failure)
