"""Decide about a rescue after which rounds fail, at a daemon before 0.8, which gives no verdict.

All nodes count the same causes, so they come to the same decision. One node is enough to set a rescue aside.
"""

from __future__ import annotations

from msgspec.structs import replace

from rdzv.node.agent import rescue
from rdzv.node.agent.learned_imports import symptom_of
from rdzv.node.agent.model import WORKER_FAILED, WORKER_HUNG, Assignment, Cause, Failure
from rdzv.node.agent.orders import LogLine, Order, Topic
from rdzv.node.agent.rescue_state import FailedAt, Resumes
from rdzv.node.agent.state import Agent
from rendezvousd.common.resumes import may_follow_from_resume

ASIDES = 2  # the first one leaves a trainer its last checkpoint, and the second one leaves the choice to the script
STALLS = 2
STALLED = "two resumed rounds failed without a new step"
TOO_MANY = "more resumed rounds failed than restarts are left"
FREE = "the resume may have caused this failure, so it uses no restart"


def follow(agent: Agent, _: float) -> tuple[Agent, list[Order]]:
    """Report whether the resume of the present round may be the reason if a worker of this node fails."""
    group = agent.worker_group
    own = next((it for it in group.failures if not it.victim), None) if group is not None else None
    if (is_on_trial := _is_on_trial(agent, own)) == agent.rescue.is_on_trial:
        return agent, []
    return replace(agent, rescue=replace(agent.rescue, is_on_trial=is_on_trial)), []


def is_stuck(agent: Agent, step: int | None, failure: Failure | None = None) -> bool:
    """Return whether this failure is the last one that --no-progress-restarts allows."""
    is_free = _is_on_trial(agent, failure) and (failure is None or may_follow_from_resume(failure.kind, failure.signal))
    return not is_free and agent.steps.are_stuck(_step_of(agent.resumes, step), agent.config.no_progress_restarts)


def after_round(agent: Agent, seat: Assignment, cause: Cause | None) -> tuple[Agent, list[Order]]:
    """Count the end of the last round, before the workers of this seat start.

    If a worker fails by itself in a round that has resumed, no restart is used. The rescue is set aside if it does not
    fit, if two such rounds fail without a new step, or if more fail than restarts are left. A failure that then comes
    again without a resume is the script's own, and uses restarts as usual.
    """
    if (last := agent.worker_group) is None:
        return agent, []
    old, cause = agent.resumes, _with_text(agent, cause) if seat.round == last.assignment.round + 1 else None
    failure = None if cause is None else cause.failure
    is_own = cause is not None and cause.kind in (WORKER_FAILED, WORKER_HUNG)
    is_own = is_own and (failure is None or may_follow_from_resume(failure.kind, failure.signal))
    at = FailedAt(training=agent.trials.training, step=last.step, symptom=_symptom(failure))
    is_further = old.failed is None or at.is_after(old.failed)
    if not (agent.rescue.unfit or (is_own and _is_on_trial(agent, failure))):
        is_bug = is_own and old.failed is not None and (old.asides > 0 or old.is_bug) and at.repeats(old.failed)
        new = Resumes(failed=old.failed if is_bug else at, is_bug=is_bug)
        steps = agent.steps.after(replace(last, step=_step_of(new, last.step)), cause)
        return replace(agent, resumes=new, steps=steps), []
    orders: list[Order] = [LogLine(Topic.NEWS, FREE)] if seat.restart_count == last.assignment.restart_count else []
    at = at if is_further or old.failed is None else replace(at, step=old.failed.step)
    new = Resumes(failures=old.failures + 1, stalls=0 if is_further else old.stalls + 1, failed=at, asides=old.asides)
    is_too_many = old.failures >= max(1, seat.max_restarts - seat.restart_count)
    if not (why := agent.rescue.unfit or (STALLED if new.stalls >= STALLS else TOO_MANY if is_too_many else "")):
        return replace(agent, resumes=new), orders
    agent, dropping = rescue.set_aside(agent, why, with_record=old.asides > 0)
    return replace(agent, resumes=Resumes(failed=at, asides=old.asides + 1)), [*orders, *dropping]


def _is_on_trial(agent: Agent, failure: Failure | None) -> bool:
    it, group = agent.resumes, agent.worker_group
    if group is None or not agent.rescue.resumed or it.asides >= ASIDES:
        return False
    at = FailedAt(training=agent.trials.training, step=group.step, symptom=_symptom(failure))
    return bool(agent.rescue.unfit) or not (it.is_bug and it.failed is not None and at.repeats(it.failed))


def _step_of(it: Resumes, step: int | None) -> int | None:
    """A round that resumes just before the script's bug finishes no step."""
    return it.failed.step if step is None and it.is_bug and it.failed is not None else step


def _with_text(agent: Agent, cause: Cause | None) -> Cause | None:
    """The daemon sends the text of a failure only once."""
    known = agent.learned_imports.after_cause(cause).last
    return cause if cause is None or cause.failure is None else replace(cause, failure=known)


def _symptom(failure: Failure | None) -> str:
    return "" if failure is None else symptom_of(failure, failure.text)
