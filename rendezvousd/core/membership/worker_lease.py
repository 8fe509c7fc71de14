"""Seal no round while workers of an unreachable node may be alive (Worker lease).

This applies to jobs with `--on-daemon-loss=stop`. A node of such a job kills its workers one lease after it *sent* the
last heartbeat whose answer named their round as the active one. So the daemon knows without a report when the workers
of a lost node have ended: one lease, and the time from SIGKILL to the end of a process, after it *read* that heartbeat.
Both times are stretched by the possible difference of the two clocks. Until then the job has an unreachable wait for
the node, and seals no round. A report of the node that its workers have stopped ends the wait earlier.

The wait counts from the last heartbeat that the daemon read, not from the last one that it answered. The former is the
same one or a later one.
"""

from __future__ import annotations

from immutables import Map
from msgspec.structs import replace

from rendezvousd.common.model import NO_ROUND, OnDaemonLoss, RoundUid, WorkerGroupPhase
from rendezvousd.core.events import NodeLost
from rendezvousd.core.job import Job
from rendezvousd.core.membership import lease_math
from rendezvousd.core.membership.counts import membership_open, resumes
from rendezvousd.core.membership.lease_math import Pace, worker_bound_s
from rendezvousd.core.membership.node import Node, NodeReport, NodeUid
from rendezvousd.core.membership.state import UnreachableWait

# Stands for workers that may have run before this daemon began, on a daemon without memory.
UNKNOWN = NodeUid("")

# A node that reports one of these phases has no worker of the round and will start none.
OVER = (WorkerGroupPhase.SUCCEEDED, WorkerGroupPhase.FAILED, WorkerGroupPhase.STOPPED, WorkerGroupPhase.LEASE_EXPIRED)


# ------------------------------------------------------------------------------------------------ leases


def stops(job: Job) -> bool:
    """Return whether the workers of this job end when their nodes reach no daemon."""
    return job.spec.on_daemon_loss is OnDaemonLoss.STOP


def longest_lease_s(job: Job) -> float:
    """Return the longest lease that a node of this job can have received, in seconds."""
    return max(job.lease_s, lease_math.pace(job.spec.timing, len(job.nodes)).lease_s)


def pace(job: Job) -> Pace:
    """Return the heartbeat interval and the lease for the nodes of a job with `--on-daemon-loss=stop`. The lease is
    always `job.lease_s`, which is stored before any node receives it."""
    usual = lease_math.pace(job.spec.timing, len(job.nodes))
    return replace(usual, lease_s=job.lease_s)


def note_lease(job: Job, received_s: float = 0.0) -> Job:
    """With `--on-daemon-loss=stop`, raise `job.lease_s` to the longest lease that a node may receive from now on, or
    has received (`received_s`). The waits for workers on unreachable nodes grow by the same time."""
    if not stops(job):
        return job
    lease_s = max(longest_lease_s(job), received_s)
    if lease_s <= job.lease_s:
        return job
    kill_s = job.spec.timing.kill_s
    more_s = worker_bound_s(lease_s, kill_s) - worker_bound_s(job.lease_s, kill_s)
    unreachable_waits = Map(
        (uid, replace(f, bound_s=f.bound_s + more_s, until_at=f.until_at + more_s))
        for uid, f in job.unreachable_waits.items()
    )
    return replace(job, lease_s=lease_s, unreachable_waits=unreachable_waits)


# ------------------------------------------------------------------------------------------------ unreachable waits


def may_live(job: Job, node: Node) -> bool:
    """Return whether workers of an earlier assignment may be alive on this node, or may be started."""
    worker_group = node.worker_group
    starting = resumes(job, node) and worker_group is not None and worker_group.phase not in OVER
    return bool(node.alive) or starting or membership_open(job, node)


def wait_for_workers(job: Job, uid: NodeUid, name: str, round_uid: RoundUid, read_at: float) -> Job:
    """With `--on-daemon-loss=stop`, add an entry to `job.unreachable_waits`, which blocks the next round until the
    workers of the node `uid` have surely ended. The daemon has read nothing from that node since `read_at`.

    Rule "Worker lease": With `--on-daemon-loss=stop`, no round is sealed until the workers of an unreachable node have
    ended by their lease.
    Why: The user has asked for a single writer at any time.
    Checked in tests/daemon/sim/test_worker_lease.py.

    After a failover the wait begins when the next daemon leads, and is `--leader-ttl` longer, because etcd may elect it
    before the former leader notices. A daemon with its state in memory waits as long after its own start, because it
    cannot know what ran before.

    A failover must not stop the job. So three quarters of a lease must exceed a heartbeat, the failover, a pause of 1 s
    before a node connects again, and a round trip (lease_math.ROUND_TRIP_S). With etcd the failover is twice
    `--leader-ttl` plus 1 s, because a leader's lease may start again when a member of etcd fails with it.

    For example, with a lease of 5 s and 2 s to kill, the next round is sealed about 7 s after the node's last
    heartbeat.
    """
    if not stops(job):
        return job
    lasts_s = worker_bound_s(job.lease_s, job.spec.timing.kill_s)
    until_at = max(read_at, job.answered_until_at) + lasts_s
    before = job.unreachable_waits.get(uid)
    if before is not None and before.until_at >= until_at:
        return job
    new = UnreachableWait(name=name, round_uid=round_uid, bound_s=lasts_s, until_at=until_at)
    return replace(job, unreachable_waits=job.unreachable_waits.set(uid, new))


def wait_for_node(job: Job, node: Node, read_at: float) -> Job:
    """With `--on-daemon-loss=stop`, block the next round until the workers that may be alive on `node` have surely
    ended. The daemon has read nothing from it since `read_at`."""
    if not may_live(job, node):
        return job
    here = job.round.uid if job.round is not None and membership_open(job, node) else NO_ROUND
    round_uid = here or (node.worker_group.round_uid if node.worker_group is not None else NO_ROUND)
    return wait_for_workers(job, node.uid, node.name, round_uid, read_at)


def wait_for_lost(job: Job, event: NodeLost, now: float) -> Job:
    """With `--on-daemon-loss=stop`, block the next round until the workers of the lost node have surely ended, counted
    from its last message. If the node has reported again meanwhile, the job receives that report next, and waits for
    the node as for any other."""
    node = job.nodes.get(event.uid)
    return job if node is None else wait_for_node(job, node, now - event.silent_s)


def wait_for_all(job: Job, read_at: float) -> Job:
    """With `--on-daemon-loss=stop`, block the next round until the workers of all nodes have surely ended, because the
    job's last round or the whole job is being replaced."""
    for node in job.nodes.values():
        job = wait_for_node(job, node, read_at)
    return job


def wait_for_unknown(job: Job) -> Job:
    """With `--on-daemon-loss=stop`, block the next round for one worker lease after this daemon's start. A daemon
    without memory cannot know whether workers ran before."""
    return wait_for_workers(job, UNKNOWN, "", NO_ROUND, 0.0)


def release(job: Job, report: NodeReport) -> Job:
    """End the wait in `job.unreachable_waits` for the reporting node, if `report` proves that its workers are gone.
    Also note the lease that the node has received."""
    job = note_lease(job, report.lease_s)
    found = job.unreachable_waits.get(report.uid)
    if found is None or not _proves(report, found.round_uid):
        return job
    return replace(job, unreachable_waits=job.unreachable_waits.delete(report.uid))


def _proves(report: NodeReport, round_uid: RoundUid) -> bool:
    """Return whether the report shows that no worker of the round is alive. An offer promises this for the round that
    it names and for all earlier ones."""
    worker_group = report.worker_group
    if worker_group is not None and (worker_group.alive or worker_group.round_uid != round_uid):
        return False
    if worker_group is not None and worker_group.phase in OVER:
        return True
    return report.offer is not None and report.offer.after == round_uid


def due_at(job: Job) -> float | None:
    """Return when the workers of all unreachable nodes have surely ended, so that a round may be sealed. None: the job
    waits for none."""
    return max((f.until_at for f in job.unreachable_waits.values()), default=None)


def drop_expired(job: Job, now: float) -> Job:
    """Clear `job.unreachable_waits` once the last of them has ended, which unblocks the next round."""
    at = due_at(job)
    return replace(job, unreachable_waits=Map()) if at is not None and now >= at else job
