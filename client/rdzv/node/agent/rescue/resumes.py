"""What the next round does with a rescue: resume from it, set it aside, or take it back."""

from __future__ import annotations

import signal

from msgspec.structs import replace

from rdzv.node.agent import messages
from rdzv.node.agent.facts import LeaveRequested
from rdzv.node.agent.model import WORKER_FAILED, Assignment, Cause
from rdzv.node.agent.orders import DropRescue, LogLine, Order, TakeBackRescue, Topic
from rdzv.node.agent.rescue import last_step, worker_news
from rdzv.node.agent.rescue.state import RoundRescue
from rdzv.node.agent.state import Agent, Step
from rendezvousd.common.model import NO_PROGRESS, NO_RETRY
from rendezvousd.common.text_tags import STEPPING_ASIDE
from rendezvousd.common.verdicts import Resume, RoundVerdict

_BY_HANDLER = (128 + signal.SIGINT, 128 + signal.SIGTERM)


def follow_verdict(agent: Agent, verdict: RoundVerdict) -> Step:
    """Run what the daemon's `verdict` about the last round demands before the next workers start: set the rescue aside,
    or take it back. A probe or a retry only gets its line."""
    if verdict.resume is Resume.SET_ASIDE:
        return _set_aside(agent, verdict.why, with_record=verdict.drops_record)
    orders: list[Order] = []
    if verdict.why:
        orders.append(LogLine(Topic.NEWS, messages.about_rescue(verdict)))
    if verdict.resume is Resume.TAKE_BACK:
        orders.append(TakeBackRescue())
    return agent, orders


def refuse_to_step_aside(agent: Agent) -> Agent:
    """Make the node leave with a usage error if the first round could not resume from `--rescue-from`. A job that was
    started for a named rescue must not train without it."""
    verdict = agent.remembered.verdict
    is_named = agent.config.rescue_from or agent.config.rescue_from_bucket
    if not (is_named and verdict.round == 1 and verdict.why.startswith(STEPPING_ASIDE)):
        return agent
    reason = f"cannot continue the rescue of --rescue-from: {verdict.why.removeprefix(STEPPING_ASIDE)}"
    return replace(agent, leaving=agent.leaving or LeaveRequested(signal=0, reason=reason, refused=True))


def _set_aside(agent: Agent, why: str, *, with_record: bool) -> tuple[Agent, list[Order]]:
    """Order `DropRescue` for each rescue from which the last workers have resumed, and warn that the job goes back to
    its last checkpoint because of `why`. `with_record`: as in DropRescue."""
    if why.startswith(STEPPING_ASIDE):
        return _step_aside(agent, why)
    trainings = agent.rescue.resumed
    trials = replace(agent.trials, saved=agent.trials.saved - trainings, dropped=agent.trials.dropped | trainings)
    text = f"the rescue is set aside, because {why}"
    orders: list[Order] = [LogLine(Topic.WARN, f"{text}; the job goes back to its last checkpoint")]
    orders += [DropRescue(training, with_record=with_record) for training in sorted(trainings)]
    return replace(agent, trials=trials, rescue=replace(agent.rescue, set_aside=text)), orders


def _step_aside(agent: Agent, why: str) -> tuple[Agent, list[Order]]:
    """Order `DropRescue` for good for all trainings of the job, because a worker has found that `--rescue` cannot
    resume this script. The script then resumes by its own means. A worker's alert has already explained that."""
    trainings = agent.rescue.resumed.union(agent.remembered.trainings)
    trials = replace(agent.trials, saved=frozenset(), dropped=agent.trials.dropped | trainings)
    orders: list[Order] = [DropRescue(training, is_for_good=True) for training in sorted(trainings)]
    steps = replace(agent.failures.steps, has_stepped_aside=True)
    return replace(agent, trials=trials, rescue=replace(agent.rescue, set_aside=why)).with_failures(steps=steps), orders


def begin_round(agent: Agent) -> Agent:
    """Reset `agent.rescue` for a new round.

    Before that, count a rescue that the last round has saved as progress. Call this while `agent.worker_group` is still
    that of the last round.
    """
    aside = agent.rescue.set_aside
    agent = (
        worker_news.with_rescue(agent) if last_step.is_rescued(agent) and agent.trials.training and not aside else agent
    )
    # The script loads the file of a rescue point by itself, so no worker reports that.
    return replace(agent, rescue=RoundRescue(not_resumed=aside, resumed=agent.trials.saved - agent.trials.announced))


def has_ended_training(agent: Agent, *, is_done: bool) -> bool:
    """Return whether the workers have completed a training under `--rescue` with their last step.

    The next round then begins another training, so its lower steps are no loss. `is_done`: a worker has reported the
    end of its training.
    """
    return agent.rescue.is_between or (is_done and agent.rescue.has_advanced and not agent.rescue.was_interrupted)


def sits_out(agent: Agent) -> bool:
    """Return whether a round is active in which this node has no seat. Its workers then cannot load the shards that it
    holds, so it must send or write them."""
    desired = agent.desired_state
    is_later = desired is not None and bool(desired.active_round_uid) and not agent.is_current
    return desired is not None and is_later and not isinstance(desired.status, Assignment)


def is_fault_of_script(cause: Cause | None) -> bool:
    """Return whether `cause` is a worker that has ended by its own exception or exit code, and not by a signal or
    because of another worker."""
    failure = cause.failure if cause is not None and cause.kind == WORKER_FAILED else None
    if failure is None or failure.signal or failure.victim:
        return False
    # A handler of a signal exits as a shell would report that signal.
    return failure.kind in ("", NO_RETRY, NO_PROGRESS) and failure.exit_code not in _BY_HANDLER
