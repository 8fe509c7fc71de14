"""Keep `Remembered` up to date with the daemon's replies, and return its parts to a daemon that lacks them."""

from __future__ import annotations

from msgspec.structs import replace

from rdzv.node.agent.model import DesiredState, Returned
from rdzv.node.agent.persistence import decisions, trainings
from rdzv.node.agent.preload import fall_back
from rdzv.node.agent.rescue import resumes
from rdzv.node.agent.state import Agent, Step
from rendezvousd.common.checkpoints import NO_CHECKPOINTS
from rendezvousd.common.decisions import Decisions
from rendezvousd.common.pauses import NO_PAUSES

_NO_DECISIONS = Decisions()


def received(agent: Agent, desired: DesiredState) -> Step:
    """Merge the job's state in `desired` into `agent.remembered`, and return the warnings that follow from it.

    Call this before `contact.adopt`, while the old watermark still shows whether `desired` belongs to another job.
    """
    agent = _with_checkpoints(_with_pauses(agent, desired), desired)
    agent, warnings = decisions.received(agent, desired)
    agent, lines = fall_back.without_forks(agent, desired.work.late_round)
    agent = trainings.received(_with_verdict(agent, desired), agent.desired_state, desired)
    return agent, [*warnings, *lines]


def returned(agent: Agent) -> Returned:
    """Return the parts of `agent.remembered` that the next report must have: those that the daemon's last reply lacked.

    While no daemon answers, it returns all of them. The next daemon may have no memory, and may form a round as soon as
    it has this report.
    """
    own = agent.remembered
    known = agent.desired_state.work if agent.desired_state is not None and agent.away is None else None
    return Returned(
        memo=own.verdict.memo if known is None or known.verdict.round < own.verdict.round else b"",
        decisions=own.decisions if known is None or known.decisions.number < own.decisions.number else _NO_DECISIONS,
        pauses=own.pauses if known is None or known.pauses != own.pauses else NO_PAUSES,
        checkpoints=own.checkpoints if known is None or known.checkpoints != own.checkpoints else NO_CHECKPOINTS,
        trainings=tuple(training for training in own.trainings if known is None or training not in known.trainings),
        late_round=own.late_round,
    )


def _with_pauses(agent: Agent, desired: DesiredState) -> Agent:
    """Merge the long pauses that the daemon knows into the node's copy. Those of another job replace it."""
    is_other_job = agent.is_other_job(desired)
    pauses = desired.work.pauses if is_other_job else agent.remembered.pauses.merge(desired.work.pauses)
    return agent if pauses == agent.remembered.pauses else agent.with_remembered(pauses=pauses)


def _with_checkpoints(agent: Agent, desired: DesiredState) -> Agent:
    """Merge the checkpoints that the daemon knows into the node's copy. Those of another job replace it."""
    known = desired.work.checkpoints
    is_other_job = agent.is_other_job(desired)
    merged = known if is_other_job else known.merge(agent.remembered.checkpoints)
    return agent if merged == agent.remembered.checkpoints else agent.with_remembered(checkpoints=merged)


def _with_verdict(agent: Agent, desired: DesiredState) -> Agent:
    """Keep the newer of the daemon's verdict and the node's copy, because a daemon that has just taken over may have an
    older one. The verdict of another job replaces the copy."""
    is_other_job = agent.is_other_job(desired)
    if is_other_job or desired.work.verdict.round > agent.remembered.verdict.round:
        return resumes.refuse_to_step_aside(agent.with_remembered(verdict=desired.work.verdict))
    memo = desired.work.verdict.memo  # the daemon of a large job omits one that the node has
    if desired.work.verdict.round == agent.remembered.verdict.round and memo and memo != agent.remembered.verdict.memo:
        return agent.with_remembered(verdict=replace(agent.remembered.verdict, memo=memo))  # a host's standing
    return agent
