"""Notice that a round begins at an earlier step than the job had reached (Going back)."""

from __future__ import annotations

from msgspec.structs import replace

from rdzv.node.agent.console import waits
from rdzv.node.agent.facts import WorkersBegan, WorkersGone
from rdzv.node.agent.model import Assignment, WorkerGroup
from rdzv.node.agent.orders import LogLine, Topic
from rdzv.node.agent.rescue import resumes
from rdzv.node.agent.state import Agent, Step
from rendezvousd.common.model import WENT_BACK, WorkerGroupPhase

REPEATED_STEPS = 1  # workers may be a step apart when their round breaks


def began(agent: Agent, worker_group: WorkerGroup, fact: WorkersBegan, now: float) -> WorkerGroup:
    """Compare the step at which a worker has resumed with the one that the job had reached.

    If more steps are lost than a restart may repeat, set `went_back`, and fail the group under `--on-step-loss=fail`.
    """
    worker_group = replace(worker_group, has_begun=True)
    before = worker_group.after_step
    repeated = REPEATED_STEPS + agent.trials.has_shards  # the copy of the last step may not have ended
    repeated += fact.unsaved_steps
    if before is None or worker_group.went_back is not None or fact.after_step >= before - repeated:
        return worker_group
    worker_group = replace(worker_group, went_back=(before, fact.after_step))
    if agent.config.on_step_loss != "fail":
        return worker_group
    text = f"StateLostError: the job was at step {before}, and this worker began after step {fact.after_step}"
    failure = worker_group.failure(fact.local_rank, text, now, WENT_BACK)
    return replace(worker_group, phase=WorkerGroupPhase.FAILED, failures=(failure, *worker_group.failures))


def step_before(agent: Agent, seat: Assignment) -> int | None:
    """Return the step that the job had reached before the round of `seat`, by this node's record or the daemon's.

    None: it is unknown, or it was the end of a training under `--rescue`.
    """
    known = (agent.work.reached_step, agent.desired_state.work.reached if agent.desired_state is not None else None)
    last = max((it for it in known if it is not None and it[0] < seat.round), default=None)
    ended = (agent.work.ended_round, agent.desired_state.work.ended_round if agent.desired_state is not None else 0)
    return None if last is None or last[0] in ended else last[1]


def note_end(agent: Agent, group: WorkerGroup, fact: WorkersGone) -> Agent:
    """Remember the last step of a round whose workers are gone, so that `began` can compare the next round with it. The
    steps of a probe do not count."""
    if fact.reached is None or group.is_probe:
        return agent
    agent = agent.with_work(reached_step=(group.assignment.round, fact.reached))
    if resumes.has_ended_training(agent, is_done=fact.is_done):
        agent = agent.with_work(ended_round=group.assignment.round)
    return agent


def print_loss(agent: Agent, _: float) -> Step:
    """Print once the daemon's warning that the job has gone back to an earlier step. A spare prints nothing."""
    text = agent.desired_state.work.went_back if agent.desired_state is not None else ""
    if not text or text == agent.printed.went_back:
        return agent, []
    return agent.with_printed(went_back=text), [] if waits.is_planned_spare(agent) else [LogLine(Topic.WARN, text)]
