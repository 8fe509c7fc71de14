"""The node's part in outages and in the trial of a rescue. rendezvousd.core.failures.verdicts has the decisions."""

from __future__ import annotations

from msgspec.structs import replace

from rdzv.node.agent.model import Assignment, Cause, Failure, WorkerGroup
from rdzv.node.agent.state import Agent
from rendezvousd.common.resumes import may_follow_from_resume
from rendezvousd.common.verdicts import HANG, Resume, RoundVerdict, error_of


def before(agent: Agent, seat: Assignment) -> RoundVerdict:
    """Return the daemon's verdict about the round just before that of `seat`, such as that it was a try during an
    outage. If the node has none, return an empty one, whose `round` is 0."""
    return agent.remembered.verdict if agent.remembered.verdict.round == seat.round - 1 else RoundVerdict()


def count_last_round(agent: Agent, seat: Assignment, cause: Cause | None) -> Agent:
    """Add the node's last round to `Starts` and `Steps`, before it takes `seat`. `cause`: why the job's last round
    broke.

    That cause counts towards `--no-progress-restarts` only if this node was in that round, and the daemon has charged a
    restart for it.
    """
    verdict = before(agent, seat)
    if agent.worker_group is not None and verdict.round:
        agent = agent.with_failures(starts=agent.failures.starts.after(agent.worker_group, verdict))
    if (last := agent.worker_group) is not None and not last.is_probe:
        counts = last.assignment.round == seat.round - 1 and not verdict.was_free
        last = replace(last, step=_step_of(agent, last.step))
        agent = agent.with_failures(steps=agent.failures.steps.after(last, cause if counts else None))
    return agent


def is_stuck(agent: Agent, step: int | None, failure: Failure | None = None) -> bool:
    """Return whether this `failure` at `step` is the last one that `--no-progress-restarts` allows; a `failure` of None
    means a hang. One that the daemon may not charge, as in an outage or after a suspect rescue, never is."""
    group = agent.worker_group
    if group is not None and _may_be_free(agent, group, failure):
        return False
    return agent.failures.steps.are_stuck(_step_of(agent, step), agent.config.no_progress_restarts)


def is_repeated_try(agent: Agent) -> bool:
    """Return whether the node's last round was a try during an outage, and has failed with the same error as the round
    before. The console does not print that error again."""
    group = agent.worker_group
    if group is None or agent.remembered.verdict.round != group.assignment.round:
        return False
    if group.step is not None and (group.after_step is None or group.step > group.after_step):
        return False  # a new step has ended the outage
    return (
        group.verdict.is_try
        and agent.remembered.verdict.was_free
        and agent.remembered.verdict.error == group.verdict.error
    )


def is_announced(agent: Agent, seat: Assignment) -> bool:
    """Return whether the line for the round of `seat` can be left out of a log: it is one more try during an outage,
    with the same ranks as the last one."""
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
    """Return the step that counts as reached in this round: `step`, or the step of the round before if the workers have
    resumed from a rescue and then failed before they finished one."""
    group = agent.worker_group
    if step is None and group is not None and group.verdict.error and agent.rescue.resumed:
        return group.after_step
    return step
