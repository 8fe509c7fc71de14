"""Stop the workers when no daemon has renewed their lease (`--on-daemon-loss=stop`). lease.py has the arithmetic."""

from __future__ import annotations

import signal

from msgspec.structs import replace

from rdzv.node.agent import messages
from rdzv.node.agent.facts import LeaseEnds
from rdzv.node.agent.membership import workers
from rdzv.node.agent.membership.state import Decided, M, Member
from rdzv.node.agent.orders import KillNow, LogLine, Stop, Topic
from rendezvousd.common.model import WorkerGroupPhase


def lease_ends_at(node: Member) -> float | None:
    """Return when the agent needs the next `LeaseEnds`, by CLOCK_BOOTTIME: first to send SIGTERM to the workers, and
    then to kill them. None: no worker has a lease, or the kill was ordered."""
    lease, worker_group = node.worker_lease, node.worker_group
    if lease is None or worker_group is None or lease.kill_ordered:
        return None
    return lease.term_at(node.config.stop_grace_s) if worker_group.stop_at is None else lease.kill_at()


def may_start(node: Member, now: float) -> bool:
    """Return whether the launcher may still start the workers that it has prepared: no stop has begun, and their lease
    is not about to end. `now` is by CLOCK_BOOTTIME."""
    worker_group, ends_at = node.worker_group, lease_ends_at(node)
    return worker_group is not None and worker_group.stop_at is None and (ends_at is None or now < ends_at)


def lease_ends(node: Member, now: float) -> LeaseEnds:
    """Return the `LeaseEnds` to apply once `lease_ends_at` has passed, with how late it is and how much time is left
    until SIGKILL. `now` is by CLOCK_BOOTTIME."""
    lease = node.worker_lease
    assert lease is not None
    late_s = now - lease.term_at(node.config.stop_grace_s)
    return LeaseEnds(round_uid=lease.round_uid, late_s=late_s, left_s=max(0.0, lease.kill_at() - now))


def watchdog_ends_at(node: Member, *, has_waiting_workers: bool) -> float | None:
    """Return when the watchdog kills all processes of the node, by CLOCK_BOOTTIME. None: never.

    That is the end of the workers' lease. Workers that wait for the next round have no such lease, so they live until
    one lease after the last heartbeat that a daemon has answered.
    """
    if node.worker_lease is not None:
        return node.worker_lease.until
    desired = node.desired_state
    if not has_waiting_workers or desired is None or desired.sent_at is None:
        return None
    return desired.sent_at + desired.lease_s


def apply(node: M, fact: LeaseEnds, now: float) -> Decided[M]:
    """End the round on this node because its lease ends, even if a daemon answers later.

    Running workers get SIGTERM, with the rest of the lease as their grace. A stop that has begun before gets `KillNow`
    when no time is left.
    """
    group, lease = node.worker_group, node.worker_lease
    if group is None or lease is None or group.round_uid != fact.round_uid:
        return node, []
    if group.stop_at is not None:
        if fact.left_s > 0:
            return node, []
        return replace(node, worker_lease=replace(lease, kill_ordered=True)), [KillNow()]
    error = node.away.text if node.away else ""
    line = LogLine(Topic.WARN, messages.lease_ends(group.assignment, lease.lease_s, error))
    group = replace(group, lease_expired=True)
    if not group.spawned:
        group = group.moved({WorkerGroupPhase.STARTING: WorkerGroupPhase.LEASE_EXPIRED})
        return workers.terminate(node, group, now), [line]
    group = replace(group.moved(dict.fromkeys(workers.LIVE, WorkerGroupPhase.STOPPING)), stop_at=now - fact.late_s)
    grace_s = max(0.0, fact.left_s)
    stop = Stop(round_uid=group.round_uid, signal=int(signal.SIGTERM), grace_s=grace_s, save_s=grace_s)
    return replace(node, worker_group=group), [line, stop]
