"""Read from a member's report whether its workers have failed or ended (Root cause, Unreachable peers)."""

from __future__ import annotations

from msgspec.structs import replace

from rendezvousd.common.model import ALONE, UNREADY, RoundUid, WorkerGroupPhase
from rendezvousd.common.paths import HOST_NETWORK, may_be_docker
from rendezvousd.core.exit_text import describe_end
from rendezvousd.core.job import Job
from rendezvousd.core.membership import services
from rendezvousd.core.membership.breaking import add_cause, end_membership, has_saved, restate_cause
from rendezvousd.core.membership.cause import Cause, CauseKind
from rendezvousd.core.membership.node import Failure, Node, WorkerGroupStatus
from rendezvousd.core.membership.state import MembershipEnd

# How a membership ended, by the phase of the worker group. STARTING, RUNNING and STOPPING are not ends.
ENDS = {
    WorkerGroupPhase.SUCCEEDED: MembershipEnd.SUCCEEDED,
    WorkerGroupPhase.FAILED: MembershipEnd.FAILED,
    WorkerGroupPhase.STOPPED: MembershipEnd.STOPPED,
    WorkerGroupPhase.LEASE_EXPIRED: MembershipEnd.STOPPED,
    WorkerGroupPhase.DRAINED: MembershipEnd.STOPPED,
}


def reports_on_seat(job: Job, node: Node) -> bool:
    """Return whether `node.worker_group` is of the last round, in which the node still has its seat."""
    round_, worker_group = job.round, node.worker_group
    if round_ is None or node.uid not in round_.index or node.uid in round_.given_up:
        return False
    return worker_group is not None and worker_group.round_uid == round_.uid


def note_failures(job: Job, node: Node, before: WorkerGroupStatus | None, now: float) -> Job:
    """Break the round for each new failure of this member's workers, or of its link to the bootstrap store. `before`:
    its worker group in its previous report. Call it only if `reports_on_seat`."""
    worker_group = node.worker_group
    assert job.round is not None
    assert worker_group is not None
    before = before if before is not None and before.round_uid == job.round.uid else None
    if worker_group.failures or worker_group.phase is WorkerGroupPhase.FAILED:
        job = _failures(job, node, worker_group, before, now)
    return _troubles(job, node, worker_group, before, now)


def end_of(job: Job, node: Node, *, leaves: bool) -> MembershipEnd | None:
    """Return how the node's membership in the last round has ended. None: it was no member, its workers may still
    live, or the root cause waits for its health check. `leaves`: the node reports that it leaves the job."""
    if job.round is None or node.uid not in job.round.index:
        return None
    end = _end(node, job.round.uid, job.watermark.round_uid, leaves=leaves)
    return None if end is None or (not leaves and awaits_check(job, node)) else end


def note_end(job: Job, node: Node, end: MembershipEnd, *, leaves: bool, now: float) -> Job:
    """Record `end` for this member. If its workers have stopped without an order, the round breaks."""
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
    """Add a cause to the round for each failure in `worker_group` that the previous report `before` lacked. A secondary
    failure is restated if its node has since learned that a peer had finished."""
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
    """Break the round if `node` newly reports that the round's bootstrap store has died, or that it cannot reach that
    store."""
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
    """Return the likely reason why `node` cannot reach the bootstrap store on group rank 0, such as a firewall or
    Docker's bridge, for people."""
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
    """Return the `Cause` for `failure` on `node`, with a text such as "rank 3 on gpu-1 exited with code 1"."""
    who = node.spec.part if node.spec.is_service else f"rank {failure.rank}"
    text = f"{who} on {node.name} {describe_end(failure)}"
    return Cause(kind=CauseKind.WORKER_FAILED, at=at, text=text, uid=node.uid, name=node.name, failure=failure)


def cure_for_shared(address: str) -> str:
    """Return the advice for a user whose nodes on several hosts all announce `address`."""
    if may_be_docker(address):
        return f"this may be Docker's bridge, so {HOST_NETWORK}"
    return "give each its own --local-addr, or none"


def awaits_check(job: Job, node: Node) -> bool:
    """Return whether the root cause of the broken round waits for the health check of this member."""
    cause = job.round.cause if job.round is not None else None
    return node.health is not None and node.health.is_checking and cause is not None and cause.kind.is_failure
