"""The node's part in outages and in the trial of a rescue. rendezvousd.core.rules.verdicts has the decisions."""

from __future__ import annotations

from msgspec.structs import replace

from rdzv.node.agent import messages, rescue
from rdzv.node.agent.facts import LeaveRequested
from rdzv.node.agent.model import Assignment, Cause, DesiredState, Failure, WorkerGroup
from rdzv.node.agent.orders import LogLine, Order, TakeBackRescue, Topic
from rdzv.node.agent.state import Agent
from rendezvousd.common.resumes import may_follow_from_resume
from rendezvousd.common.text_tags import STEPPING_ASIDE
from rendezvousd.common.verdicts import HANG, Resume, Verdict, error_of


def received(agent: Agent, desired: DesiredState) -> Agent:
    """Return the agent with the newest verdict of its job. A daemon that has just taken over may lack it."""
    is_other_job = bool(desired.job_uid) and desired.job_uid != agent.watermark.job_uid
    if is_other_job or desired.work.verdict.round > agent.verdict.round:
        return _refusing_to_step_aside(replace(agent, verdict=desired.work.verdict))
    memo = desired.work.verdict.memo  # the daemon of a large job omits one that the node has
    if desired.work.verdict.round == agent.verdict.round and memo and memo != agent.verdict.memo:
        return replace(agent, verdict=replace(agent.verdict, memo=memo))  # a host's standing
    return agent


def _refusing_to_step_aside(agent: Agent) -> Agent:
    """A job that was started for a named rescue does not train without it."""
    verdict = agent.verdict
    is_named = agent.config.rescue_from or agent.config.rescue_from_bucket
    if not (is_named and verdict.round == 1 and verdict.why.startswith(STEPPING_ASIDE)):
        return agent
    reason = f"cannot continue the rescue of --rescue-from: {verdict.why.removeprefix(STEPPING_ASIDE)}"
    return replace(agent, leaving=agent.leaving or LeaveRequested(signal=0, reason=reason, refused=True))


def before(agent: Agent, seat: Assignment) -> Verdict:
    """Return the verdict about the round before this one. Its `round` is 0 if there is none."""
    return agent.verdict if agent.verdict.round == seat.round - 1 else Verdict()


def begin_round(agent: Agent, seat: Assignment, cause: Cause | None) -> tuple[Agent, list[Order]]:
    """Count the end of the last round and follow the verdict, before the workers of this seat start."""
    verdict = before(agent, seat)
    if agent.worker_group is not None and verdict.round:
        agent = replace(agent, starts=agent.starts.after(agent.worker_group, verdict))
    if (last := agent.worker_group) is not None and not last.is_probe:
        counts = last.assignment.round == seat.round - 1 and not verdict.was_free
        last = replace(last, step=_step_of(agent, last.step))
        agent = replace(agent, steps=agent.steps.after(last, cause if counts else None))
    if verdict.resume is Resume.SET_ASIDE:
        return rescue.set_aside(agent, verdict.why, with_record=verdict.drops_record)
    orders: list[Order] = []
    if verdict.why:
        orders.append(LogLine(Topic.NEWS, messages.about_rescue(verdict)))
    if verdict.resume is Resume.TAKE_BACK:
        orders.append(TakeBackRescue())
    return agent, orders


def is_stuck(agent: Agent, step: int | None, failure: Failure | None = None) -> bool:
    """Return whether this failure is the last one that --no-progress-restarts allows. None: the workers hang."""
    group = agent.worker_group
    if group is not None and _may_be_free(agent, group, failure):
        return False
    return agent.steps.are_stuck(_step_of(agent, step), agent.config.no_progress_restarts)


def is_repeated_try(agent: Agent) -> bool:
    """Return whether the node's last round was a try of an outage, with the same error as the round before."""
    group = agent.worker_group
    if group is None or agent.verdict.round != group.assignment.round:
        return False
    if group.step is not None and (group.after_step is None or group.step > group.after_step):
        return False  # a new step has ended the outage
    return group.verdict.is_try and agent.verdict.was_free and agent.verdict.error == group.verdict.error


def is_announced(agent: Agent, seat: Assignment) -> bool:
    """Return whether the line about the last try has all that is new about this seat."""
    group = agent.worker_group
    if group is None or not is_repeated_try(agent) or before(agent, seat).resume is not Resume.USUAL:
        return False
    last = group.assignment
    return (seat.round, seat.first_rank, seat.world_size) == (last.round + 1, last.first_rank, last.world_size)


def _may_be_free(agent: Agent, group: WorkerGroup, failure: Failure | None) -> bool:
    if failure is not None and not may_follow_from_resume(failure.kind, failure.signal):
        return False
    if group.verdict.is_try or group.is_probe or agent.rescue.unfit:
        return True
    error = HANG if failure is None else error_of(failure.text, failure.exit_code, failure.signal)
    return bool(agent.rescue.resumed) and (group.verdict.is_suspected or error != group.verdict.error)


def _step_of(agent: Agent, step: int | None) -> int | None:
    """A round that resumes just before the script's bug finishes no step. It has got as far as the one before."""
    group = agent.worker_group
    if step is None and group is not None and group.verdict.error and agent.rescue.resumed:
        return group.after_step
    return step
