"""Wait for the worker that has failed first, if only its victims have ended.

A worker that raises an exception often closes its connections, and then flushes its logs. Its peers exit before it. A
stop would end it before it has printed its exception, and one of the victims would be the root cause.

A node also waits if the workers of another one have failed at their start. Only then does the daemon see whether that
host is at fault, or was merely the quickest.
"""

from __future__ import annotations

import math

from rdzv.node.agent.model import Failure
from rdzv.node.agent.state import Agent, Step

WAIT_S = 2.0  # it is a part of the grace, and at most a quarter of it
START_SHARE = 0.5  # of the time that the workers have run: by so much, one node may be slower than another


def note(agent: Agent, now: float) -> Step:
    """Set `victims_since` when a stop must begin to wait for the worker that has failed first, and clear it once the
    stop is ordered."""
    group = agent.worker_group
    if agent.failures.victims_since is None:
        return (agent.with_failures(victims_since=now) if _waits(agent) else agent), []
    is_over = group is None or group.stop_at is not None or group.terminated
    return (agent.with_failures(victims_since=None) if is_over else agent), []


def due_at(agent: Agent) -> float | None:
    """Return until when the stop waits for the worker that has failed first to exit and report its error. None: it does
    not wait.

    Example: rank 2 raises, and closes its connections while it still flushes its logs. Rank 3 exits first, with a
    connection error. The stop waits up to 2 s, so that rank 2 becomes the root cause.
    """
    if agent.failures.victims_since is None or not _waits(agent):
        return None
    group = agent.worker_group
    wait_s = WAIT_S
    if group is not None and _is_witness(agent):
        wait_s = (
            math.inf if group.started_at is None else wait_s + _lag_s(group.started_at, agent.failures.victims_since)
        )
    return agent.failures.victims_since + min(wait_s, agent.config.stop_grace_s / 4)


def waited_s(agent: Agent, now: float) -> float:
    """Return the seconds that the stop has waited for the first failure. They are taken from the workers' grace."""
    return (
        0.0
        if agent.failures.victims_since is None
        else min(agent.config.stop_grace_s / 4, now - agent.failures.victims_since)
    )


def _lag_s(started_at: float, broke_at: float) -> float:
    return max(START_SHARE * (broke_at - started_at), started_at - broke_at)


def _waits(agent: Agent) -> bool:
    return _only_victims(agent) or _is_witness(agent)


def _is_witness(agent: Agent) -> bool:
    """Return whether this node's workers must run on for a moment, because those of another node have failed at their
    start. Whether these fail too shows the daemon if that host is at fault."""
    group = agent.worker_group
    cause = agent.desired_state.cause if agent.desired_state is not None and agent.break_kind else None
    if group is None or cause is None or cause.failure is None or not cause.failure.at_start or agent.leaving_for_good:
        return False
    runs = group.spawned and group.stop_at is None and len(group.ended) < group.assignment.slots
    return agent.config.waits_for_first_failure and runs and not group.cannot_continue


def _only_victims(agent: Agent) -> bool:
    group, state = agent.worker_group, agent.desired_state
    if not agent.config.waits_for_first_failure or group is None or state is None or agent.leaving_for_good:
        return False
    # Under --rescue a victim does not exit, but it has nothing more to print.
    done = group.ended | (agent.rescue.answered & {it.local_rank for it in group.failures})
    runs = group.started_at is not None and group.stop_at is None and len(done) < group.assignment.slots
    if not runs or group.store_lost:
        return False
    known: list[Failure | None] = list(group.failures)
    if not agent.is_current:
        known.append(state.cause.failure if agent.break_kind and state.cause is not None else None)
    return bool(known) and all(it is not None and it.victim and not it.kind for it in known)
