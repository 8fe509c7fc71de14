"""Find the workers that would lose work in a stop, and let the stop wait for them (Busy workers).

The launcher looks at the workers for as long as `watch` asks for it, and reports what it sees as facts.
"""

from __future__ import annotations

from msgspec.structs import replace

from rdzv.node.agent.facts import WorkersSeen
from rdzv.node.agent.model import CHOSEN, WORKER_HUNG, LoopPhase, WatchReason, WorkerGroup
from rdzv.node.agent.state import Agent, Step
from rendezvousd.common.model import WorkerGroupPhase


def watch(agent: Agent) -> WatchReason | None:
    """Return why the launcher must now check which workers are busy: the daemon asks, a planned stop is about to come,
    or they must leave their round. None: it need not."""
    group, desired = agent.worker_group, agent.desired_state
    if not agent.config.watches_work or group is None or desired is None or agent.leaving_for_good:
        return None
    if agent.config.service:
        return None
    if agent.inprocess.held_stop is not None:
        return WatchReason.LEAVE
    if agent.is_current:
        return WatchReason.ANSWER if desired.work.asks else None
    runs = group.phase is WorkerGroupPhase.RUNNING and not group.cannot_continue and not group.stop_prepared
    is_stopped = runs and LoopPhase.IN not in agent.inprocess.loops.values()
    return WatchReason.END_PHASES if is_stopped and agent.break_kind in CHOSEN else None


def seen(worker_group: WorkerGroup, fact: WorkersSeen) -> WorkerGroup:
    return replace(worker_group, watched=fact.watch, busy=fact.busy, saves=fact.saves)


def follow(agent: Agent, now: float) -> Step:
    """Discard the list of busy workers if the reason for that check has changed. Set `phases_since` while a planned
    stop waits for the end of the workers' phases."""
    group, wanted = agent.worker_group, watch(agent)
    if group is not None and group.watched not in (None, wanted):
        agent = replace(agent, worker_group=replace(group, watched=None, busy=(), saves=False))
    if (wanted is WatchReason.END_PHASES) != (agent.work.phases_since is not None):
        agent = agent.with_work(phases_since=now if wanted is WatchReason.END_PHASES else None)
    return agent, []


def phases_due_at(agent: Agent) -> float | None:
    """Return until when a planned stop waits for workers that are in a `rdzv.phase()`, such as a save.

    None: it does not wait. The phase may need workers that are gone, so it gets only half of the grace.
    """
    group = agent.worker_group
    if agent.work.phases_since is None or group is None or (group.watched is not None and not group.busy):
        return None
    return agent.work.phases_since + agent.config.stop_grace_s / 2


def spares_busy_workers(agent: Agent) -> bool:
    """Return whether a stop goes on waiting for busy workers that have not left their round in time, instead of killing
    them. It does if no other worker holds the training state, or if the round was ended on purpose, and never after a
    hang."""
    group, desired = agent.worker_group, agent.desired_state
    if group is None or watch(agent) is not WatchReason.LEAVE or not group.busy or agent.break_kind == WORKER_HUNG:
        return False
    is_held = agent.holds_state or (desired is not None and desired.work.state_is_held)
    return not is_held or agent.break_kind in CHOSEN
