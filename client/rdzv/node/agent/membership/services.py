"""Hold back the workers of a trainer until its services are ready. Pure."""

from __future__ import annotations

from msgspec.structs import replace

from rdzv.node.agent.membership.state import Decided, M, Member
from rdzv.node.agent.model import Assignment, WorkerGroup
from rdzv.node.agent.orders import LogLine, Order, Spawn, Topic
from rendezvousd.common.model import UNREADY, WorkerGroupPhase

QUIET_S = 2.0  # a shorter wait is not printed


def spawn_when_ready(node: M, group: WorkerGroup, now: float) -> Decided[M]:
    """Store `group`, and order its `Spawn`. If the job's services are not ready, set `held_since` instead, so that
    `follow` starts the workers later."""
    if _must_wait(node):
        return replace(node, worker_group=replace(group, held_since=now)), []
    return replace(node, worker_group=replace(group, spawned=True)), [Spawn(group.assignment)]


def follow(node: M, now: float) -> Decided[M]:
    """Start the workers that wait for the job's services once those are ready, or fail the group after
    `--start-timeout`. It needs no timer, because each reply to a heartbeat runs it again."""
    group = node.worker_group
    if group is None or group.held_since is None or group.phase is not WorkerGroupPhase.STARTING:
        return node, []
    if not node.is_current or node.leaving_for_good:
        return node, []
    if not _must_wait(node):
        return spawn_when_ready(node, replace(group, held_since=None), now)
    limit_s = node.config.start_timeout_s
    if limit_s is not None and now >= group.held_since + limit_s and node.away is None and _awaited(node):
        text = f"its --ready-command has not passed in {limit_s:g} s; try it on that host, or raise --start-timeout"
        failure = group.failure(0, text, now, UNREADY)
        return replace(node, worker_group=replace(group, phase=WorkerGroupPhase.FAILED, failures=(failure,))), []
    return node, []


def wait_line(node: Member) -> list[Order]:
    """Return the console line that names the services for which this node's workers wait, as a list. Empty: they wait
    for none."""
    group = node.worker_group
    awaited = _awaited(node)
    if not awaited or (group is not None and node.is_current and group.spawned):
        return []
    return [LogLine(Topic.WAIT, f"waiting for {awaited}", after_s=QUIET_S)]


def _must_wait(node: Member) -> bool:
    """Return whether a trainer's workers must wait for the job's services: one is not ready, or the last reply had no
    seat. A daemon that is still learning the round sends no seat, and knows nothing of its services."""
    is_seated = node.desired_state is not None and isinstance(node.desired_state.status, Assignment)
    return node.config.has_services and not node.config.service and (not is_seated or bool(_awaited(node)))


def _awaited(node: Member) -> str:
    desired = node.desired_state
    return "" if desired is None or node.config.service else desired.work.awaited_services
