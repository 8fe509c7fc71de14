"""The node's part in a rescue (`--rescue`): a surviving worker saves the last finished step before it is stopped.

    the workers must stop → AskHolders → HOLDS → the daemon names this node → WriteRescue → SAVED or FAILED → Stop

rendezvousd.core.rescue.rescue chooses the node, and rdzv.rescue has the worker's part. Each wait has a limit here, so
the daemon waits without one.
"""

from __future__ import annotations

import enum

from msgspec.structs import replace

from rdzv.node.agent import messages
from rdzv.node.agent.membership import workers
from rdzv.node.agent.model import WORKER_HUNG, DesiredState
from rdzv.node.agent.orders import AskHolders, LogLine, Topic, WriteRescue
from rdzv.node.agent.rescue.state import Writing
from rdzv.node.agent.state import Agent, Step
from rendezvousd.common.model import (
    Rescued,
    RescuePlan,
    RescueState,
    WorkerGroupPhase,
)

ANSWER_S = 10.0  # a worker first finishes the update that it is in
HUNG_ANSWER_S = 2.0  # these have been idle for long, so only a halted one is silent
PLAN_S = 5.0  # after the answers, if the daemon does not know that this node can rescue
STALL_S = 60.0  # without progress of a write


class _Wait(enum.Enum):
    ANSWERS = enum.auto()
    WRITE = enum.auto()
    DAEMON = enum.auto()
    PLAN = enum.auto()
    OTHERS = enum.auto()


def follow(agent: Agent, _: float) -> Step:
    """Mark the rescue as over if the stop of its workers was ordered without waiting for it, as at the end of their
    lease."""
    group, it = agent.worker_group, agent.rescue
    if group is None or (group.stop_at is None and not group.terminated):
        return agent, []
    over = replace(it, is_over=True, writing=None if group.terminated else it.writing)
    return (agent if over == it else replace(agent, rescue=over)), []


def keeps_lease(agent: Agent, desired: DesiredState) -> bool:
    """Return whether the reply `desired` renews the workers' lease although their round has broken, because they are
    still saving a rescue. That is safe: the daemon seals no round before the rescue is over, or before a lease has
    passed since this node's last heartbeat."""
    group = agent.worker_group
    is_last = group is not None and group.round_uid == desired.watermark.round_uid
    return agent.rescue.goes_on and is_last and desired.work.can_rescue


def before_stop(agent: Agent, now: float) -> Step:
    """Do the next step of the rescue for workers that must stop: ask them which step they hold, wait for the daemon to
    name a writer, and order the write if it names this node. The caller stops them once `agent.rescue.is_over`.

    Example: rank 3 on another node dies. This node's workers report step 120, the daemon names this node, and one
    worker writes that step. Only then do they get SIGTERM.
    """
    it, group = agent.rescue, agent.worker_group
    if it.is_over or group is None:
        return agent, []
    if not it.armed or agent.leaving_for_good or it.result is not None or _is_left_out(agent):
        agent = _noted(agent, messages.LEFT_AT_ONCE) if it.armed and agent.leaving_for_good else agent
        return _without_rescue(agent, it.why_not if it.result is None else "")
    if it.asked_at is None:
        # These workers never train again, so a daemon without memory must not adopt their round as a running one.
        group = group.moved(dict.fromkeys(workers.LIVE, WorkerGroupPhase.STOPPING))
        asked = replace(it, asked_at=now)
        away = agent.away if agent.away is None else replace(agent.away, reported=False)  # training no longer continues
        return replace(agent, worker_group=group, rescue=asked, away=away).with_work(phases_since=None), [
            AskHolders(it.armed)
        ]
    plan = _plan(agent)
    if plan is not None and plan.outcome:
        return _finish(agent if plan.saved else _noted(agent, plan.outcome), plan.outcome, saved=plan.saved)
    if it.writing is not None and plan is not None and plan.writer not in ("", agent.config.node_uid):
        return _finish(agent, "")  # this node was taken for lost, and another one has taken over
    return _wait(agent, plan, now)


def due_at(agent: Agent) -> float | None:
    """Return when the rescue gives up its present wait: for the workers' answers, for a write, or for the daemon.

    None: no rescue is under way, or another node writes and has the limit.
    """
    it = agent.rescue
    if it.asked_at is None or it.is_over:
        return None
    match _waits_for(agent):
        case _Wait.ANSWERS:
            return it.asked_at + (HUNG_ANSWER_S if agent.break_kind == WORKER_HUNG else ANSWER_S)
        case _Wait.WRITE if it.writing is not None:
            return it.writing.due_at
        case _Wait.DAEMON:
            away = agent.away or agent.unstored
            return max(it.asked_at, away.since if away is not None else 0.0) + agent.config.join_timeout_s
        case _Wait.PLAN:  # the daemon goes on without this node soon after the grace of its workers
            return it.asked_at + min(ANSWER_S + PLAN_S, max(PLAN_S, agent.config.stop_grace_s))
        case _:
            return None


def frozen(agent: Agent) -> frozenset[int]:
    """Return the local ranks that a stop kills without a grace.

    Those that have answered `AskHolders` block for ever. In a probe it is all of them, because no signal handler may
    write a checkpoint there.
    """
    if (group := agent.worker_group) is not None and group.is_probe:
        return frozenset(range(group.assignment.slots)) - group.ended
    return agent.rescue.answered - (agent.worker_group.ended if agent.worker_group is not None else frozenset())


def _wait(agent: Agent, plan: RescuePlan | None, now: float) -> Step:
    it, wait, at = agent.rescue, _waits_for(agent), due_at(agent)
    is_due = at is not None and now >= at
    if wait is _Wait.ANSWERS:
        silent = replace(it, answered=it.answered | it.armed, why_not=it.why_not or messages.NO_ANSWER)
        return _wait(replace(agent, rescue=silent), plan, now) if is_due else (agent, [])
    if wait is _Wait.WRITE:
        return _without_rescue(agent, messages.STALLED) if is_due else (agent, [])
    if not it.steps:
        return _without_rescue(_noted(agent, it.why_not or messages.NO_NEW_STEP), it.why_not)
    if is_due:
        return _without_rescue(agent, messages.NO_WRITER)
    if plan is None or plan.writer != agent.config.node_uid or agent.away is not None:
        return agent, []
    rank = max(sorted(it.steps), key=lambda rank: it.steps[rank])
    if it.steps[rank] < plan.step:
        return agent, []  # the worker with that step has died, so the daemon chooses again
    writing = Writing(local_rank=rank, due_at=now + STALL_S, printed_at=now)
    return replace(agent, rescue=replace(it, writing=writing)), [WriteRescue(rank)]


def _waits_for(agent: Agent) -> _Wait:
    it, desired = agent.rescue, agent.desired_state
    if it.writing is not None:
        return _Wait.WRITE
    if it.armed - it.answered:
        return _Wait.ANSWERS
    # The workers have the only copy of their steps, so they wait as long as the node would wait for a daemon.
    if agent.away is not None or agent.unstored is not None or agent.is_current:
        return _Wait.DAEMON
    if _plan(agent) is not None:
        return _Wait.OTHERS
    return _Wait.DAEMON if desired is not None and desired.work.can_rescue else _Wait.PLAN


def _plan(agent: Agent) -> RescuePlan | None:
    plan = agent.desired_state.work.rescue if agent.desired_state is not None else None
    group = agent.worker_group
    return plan if plan is not None and group is not None and plan.round_uid == group.round_uid else None


def _is_left_out(agent: Agent) -> bool:
    """Return whether it is too late for a rescue, because a later round may already train: the workers' lease has
    expired, or the job has a later round."""
    group = agent.worker_group
    return group is None or group.lease_expired or agent.watermark.round > group.assignment.round


def _without_rescue(agent: Agent, why: str) -> Step:
    """End the rescue without a saved step, and report and print the reason `why`. An empty one prints nothing."""
    return _finish(_noted(agent, why), messages.not_rescued(why) if why else "")


def _noted(agent: Agent, why: str) -> Agent:
    """Record `why` this node has rescued nothing, for its report. Nothing changes if `why` is empty, or if the node has
    already tried a write."""
    it = agent.rescue
    if it.rescued.was_tried or not why:
        return agent
    return replace(agent, rescue=replace(it, rescued=Rescued(why_not=why, was_tried=it.writing is not None)))


def _finish(agent: Agent, text: str, *, saved: bool = False) -> Step:
    """Set `rescue.is_over`, so that the workers may be stopped, and print `text` if there is one: as news if a step was
    `saved`, and otherwise as a warning."""
    agent = replace(agent, rescue=replace(agent.rescue, is_over=True))
    return agent, [LogLine(Topic.NEWS if saved else Topic.WARN, text)] if text else []


def is_rescued(agent: Agent) -> bool:
    """Return whether this node or another one has saved a rescue for the broken round of `agent.worker_group`."""
    plan, result = _plan(agent), agent.rescue.result
    return (plan is not None and plan.saved) or (result is not None and result.state is RescueState.SAVED)
