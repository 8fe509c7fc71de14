"""Hold back the workers of a trainer until its services are ready. Pure."""

from __future__ import annotations

from msgspec.structs import replace

from rdzv.node.agent import survivors
from rdzv.node.agent.model import Assignment, WorkerGroup
from rdzv.node.agent.orders import LogLine, Order, Topic
from rdzv.node.agent.state import Agent
from rendezvousd.common.model import UNREADY, WorkerGroupPhase

Step = tuple[Agent, list[Order]]
QUIET_S = 2.0  # a shorter wait is not printed


def spawn_when_ready(agent: Agent, group: WorkerGroup, now: float) -> Step:
    """Start the workers of this group, or let `follow` start them later."""
    if _must_wait(agent):
        return replace(agent, worker_group=replace(group, held_since=now)), []
    agent, spawn = survivors.spawn(replace(agent, worker_group=replace(group, spawned=True)), group.assignment)
    return agent, [spawn]


def follow(agent: Agent, now: float) -> Step:
    """Start the workers that were held back, or report that --start-timeout has passed. The daemon's replies to
    heartbeats bring this rule up again."""
    group = agent.worker_group
    if group is None or group.held_since is None or group.phase is not WorkerGroupPhase.STARTING:
        return agent, []
    if not agent.is_current or agent.leaving_for_good:
        return agent, []
    if not _must_wait(agent):
        return spawn_when_ready(agent, replace(group, held_since=None), now)
    limit_s = agent.config.start_timeout_s
    if limit_s is not None and now >= group.held_since + limit_s and agent.away is None and _awaited(agent):
        text = f"its --ready-command has not passed in {limit_s:g} s; try it on that host, or raise --start-timeout"
        failure = group.failure(0, text, now, UNREADY)
        return replace(agent, worker_group=replace(group, phase=WorkerGroupPhase.FAILED, failures=(failure,))), []
    return agent, []


def wait_line(agent: Agent) -> list[Order]:
    """Return the line about the wait, after a new desired state."""
    group = agent.worker_group
    awaited = _awaited(agent)
    if not awaited or (group is not None and agent.is_current and group.spawned):
        return []
    return [LogLine(Topic.WAIT, f"waiting for {awaited}", after_s=QUIET_S)]


def _must_wait(agent: Agent) -> bool:
    """A daemon that is still learning the round sends no seat, and knows nothing of its services."""
    is_seated = agent.desired_state is not None and isinstance(agent.desired_state.status, Assignment)
    return agent.config.has_services and not agent.config.service and (not is_seated or bool(_awaited(agent)))


def _awaited(agent: Agent) -> str:
    desired = agent.desired_state
    return "" if desired is None or agent.config.service else desired.work.awaited_services
