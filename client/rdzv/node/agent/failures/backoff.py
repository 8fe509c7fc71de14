"""Delay the next offer of a node whose workers fail at once, round after round."""

from __future__ import annotations

from rdzv.node.agent import messages
from rdzv.node.agent.failures import bad_host
from rdzv.node.agent.model import Failure, WorkerGroup
from rdzv.node.agent.orders import LogLine, Topic
from rdzv.node.agent.state import Agent, Step
from rendezvousd.common.model import HOPELESS, SPAWN

AT_ONCE_S = 1.0  # workers that fail sooner are still importing modules
PAUSE_MIN_S = 1.0  # after the second such failure in a row; each further one doubles it
PAUSE_MAX_S = 16.0  # below 30 s, after which the daemon gives away the seat of a node without an offer
PAUSE_GROWTHS_MAX = 10  # the maximum is reached by then, and the power must not overflow


def after_round(agent: Agent, worker_group: WorkerGroup, now: float) -> Step:
    """Count the rounds in a row whose workers have failed within a second of their start.

    From the second one on, delay the next offer by a pause that doubles, because the script will probably fail again.
    In an outage, the daemon makes the pauses instead.
    """
    has_other_pause = worker_group.verdict.is_try or bad_host.cannot_start(agent)
    if has_other_pause or not any(_failed_at_once(worker_group, failure) for failure in worker_group.failures):
        return agent.with_failures(instant_failures=0), []
    agent = agent.with_failures(instant_failures=agent.failures.instant_failures + 1)
    seat = worker_group.assignment
    last = seat.restart_count >= seat.max_restarts or any(f.kind in HOPELESS for f in worker_group.failures)
    if agent.failures.instant_failures < 2 or last or agent.leaving_for_good:
        return agent, []
    pause_s = min(PAUSE_MIN_S * 2 ** min(agent.failures.instant_failures - 2, PAUSE_GROWTHS_MAX), PAUSE_MAX_S)
    agent = agent.with_failures(pause_until=now + pause_s)
    return agent, [LogLine(Topic.NEWS, messages.pausing(pause_s, agent.failures.instant_failures))]


def _failed_at_once(worker_group: WorkerGroup, failure: Failure) -> bool:
    """Return whether the worker could not be started, or has exited with an error within AT_ONCE_S. A signal comes from
    outside, so it does not count."""
    if failure.kind == SPAWN:
        return True
    return (
        worker_group.started_at is not None
        and not failure.signal
        and failure.ended_at < worker_group.started_at + AT_ONCE_S
    )


def expire(agent: Agent, now: float) -> Step:
    """Clear `pause_until` when its time has come, so that the node offers itself again."""
    is_over = agent.failures.pause_until and now >= agent.failures.pause_until
    return (agent.with_failures(pause_until=0.0) if is_over else agent), []
