"""What the leases of its nodes show about a job: which nodes are lost, and which may only be cut off (Reset)."""

from __future__ import annotations

from collections.abc import Mapping

from rendezvousd.core.events import NodeLost
from rendezvousd.core.identity.instances import runs_another
from rendezvousd.core.job import Job
from rendezvousd.core.membership.lease_math import Pace
from rendezvousd.core.membership.node import NodeReport
from rendezvousd.engine.delivery import JobEntry
from rendezvousd.engine.node_leases import AFTERMATH_S, Clock, NodeLease, NodeLeases


def may_be_reset(job: Job, leases: NodeLeases, closed_at: float) -> bool:
    """Return whether a proxy may have closed the stream of this job that ended at that instant. Looks at every node.

    Rule "Reset": The end of a stream proves the end of its launcher only if another member has stayed connected, or
    enough spares for a round have. Otherwise the member is silent.
    Why: A proxy ends all streams at once while the workers train on, and without other nodes a break gains nothing.
    Checked in tests/daemon/sim/test_silence.py.
    """
    stayed = [job.nodes[row.uid] for row in leases.of(job.run_id, job.nodes) if row.has_stayed(closed_at)]
    return len(stayed) < job.spec.min_nodes and not any(node.member for node in stayed)


def reset_jobs(expired: list[NodeLease], job_entries: Mapping[str, JobEntry], leases: NodeLeases) -> set[str]:
    """Return the run ids of the jobs in which a proxy may have closed the streams of these expired leases."""
    closed_at = {row.run_id: row.broke_at for row in expired if row.was_closed and row.run_id in job_entries}
    jobs = (job_entries[run_id].job for run_id in closed_at)
    return {job.run_id for job in jobs if may_be_reset(job, leases, closed_at[job.run_id])}


def expiry(row: NodeLease, clock: Clock, pace: Pace, now: float, *, is_reset: bool) -> NodeLost:
    """Return the event for an expired lease. Nodes also close their streams if this daemon has paused."""
    has_paused = clock.stalled_s(now - row.alive_at + AFTERMATH_S) >= pace.heartbeat_s
    return NodeLost(
        uid=row.uid,
        silent_s=now - row.reported_at,
        why=row.why(now),
        step=None if row.progress is None else row.progress.step,
        progress=row.progress,
        is_silence=has_paused or (is_reset and row.was_closed) or row.is_only_silent(pace.heartbeat_s, now),
    )


def may_be_dead(job: Job, newcomer: NodeReport, leases: NodeLeases, clock: Clock) -> bool:
    """Return whether all nodes of the job may have died before this launcher was started. It must then neither receive
    their outcome nor be compared with them."""
    if job.ending is not None or not job.nodes or newcomer.uid in job.nodes or job.is_wholly_silent:
        return False
    if all(node.inherited for node in job.nodes.values()):
        return True
    if not newcomer.uptime_s or not (job.cause_open or runs_another(job, newcomer)):
        return False
    started_at = clock.now() - clock.counted_s(newcomer.uptime_s)
    rows = (leases.get(job.run_id, uid) for uid, node in job.nodes.items() if not node.inherited)
    return all(row is None or row.reported_at < started_at for row in rows)
