"""Apply the messages that workers send under `--rescue`: which training they are in, and what they hold and write."""

from __future__ import annotations

from msgspec.structs import replace

from rdzv.node.agent.facts import RescueNews, RescueWord, TrainingUsed
from rdzv.node.agent.failures.no_progress import Steps
from rdzv.node.agent.membership import workers
from rdzv.node.agent.model import WorkerGroup
from rdzv.node.agent.orders import LogLine, Order, Topic
from rdzv.node.agent.rescue.last_step import STALL_S
from rdzv.node.agent.rescue.state import Writing
from rdzv.node.agent.state import Agent, Step
from rendezvousd.common.model import DIVERGED, HAS_SNAPSHOTS, IN_DOUBT, PROBED, WENT_BACK, Rescue, Rescued, RescueState
from rendezvousd.common.text_tags import STEPPING_ASIDE

FLUSH_BYTES_A_S = 50e6  # what it has written may still be in the page cache, so this extends the limit
PRINT_S = 5.0
_FAILING_WORDS = {
    RescueWord.PROBED: PROBED,
    RescueWord.UNREAD: WENT_BACK,
    RescueWord.DIVERGED: DIVERGED,
    RescueWord.IN_DOUBT: IN_DOUBT,
}


def apply(agent: Agent, group: WorkerGroup, fact: RescueNews, now: float) -> Step:
    """Apply a worker's message under `--rescue`. One that says that the worker must not train on fails the group, and
    any other updates the state of the rescue."""
    kind = _FAILING_WORDS.get(fact.word)
    if fact.word is RescueWord.UNFIT and fact.text.startswith(STEPPING_ASIDE) and agent.config.on_step_loss == "fail":
        kind = WENT_BACK
    if kind is None:
        return _note(agent, fact, now)
    if group.stop_at is not None or group.terminated:
        return agent, []
    return replace(agent, worker_group=workers.failed(group, group.failure(fact.local_rank, fact.text, now, kind))), []


def _note(agent: Agent, fact: RescueNews, now: float) -> tuple[Agent, list[Order]]:
    """Update `agent.rescue` and `agent.trials` with a worker's message that does not fail its round, and return the
    lines to print."""
    if fact.word in (RescueWord.SHARDED, RescueWord.COPIED):
        return _of_shards(agent, fact.word), []
    if fact.word is RescueWord.UNFIT:
        return replace(agent, rescue=replace(agent.rescue, unfit=agent.rescue.unfit or fact.text)), []
    if fact.word is RescueWord.INTERRUPTED:
        return replace(agent, rescue=replace(agent.rescue, was_interrupted=True)), []
    return _of_holder(agent, fact, now)


def used(agent: Agent, fact: TrainingUsed) -> Agent:
    """Add the training of `fact` to `trials.announced` if its worker will itself report a resume from it.

    For other trainings, the node assumes a resume whenever a rescue exists.
    """
    announced = agent.trials.announced | {fact.training} if fact.is_read_next else agent.trials.announced
    return replace(agent, trials=replace(agent.trials, announced=announced))


def _of_holder(agent: Agent, fact: RescueNews, now: float) -> tuple[Agent, list[Order]]:
    it, rank = agent.rescue, fact.local_rank
    match fact.word:
        case RescueWord.ARMED:
            trials = replace(agent.trials, training=fact.text, has_shards=False)
            it = replace(it, is_between=it.is_between or (it.has_advanced and fact.text != agent.trials.training))
            it = replace(it, was_interrupted=it.was_interrupted and fact.text == agent.trials.training)
            it = replace(it, resumed=it.resumed and it.resumed | {fact.text})
            is_late = it.asked_at is not None or it.is_over
            return replace(agent, rescue=it if is_late else replace(it, armed=it.armed | {rank}), trials=trials), []
        case RescueWord.RESUMES:
            trials, it = replace(agent.trials, training=fact.text), replace(it, resumed=it.resumed | {fact.text})
            return replace(agent, rescue=it, trials=trials), []
        case RescueWord.ADVANCED:
            it = replace(it, has_advanced=True, is_between=False)  # a side thread may send this after INTERRUPTED
        case RescueWord.NOT_RESUMED:
            it = replace(it, not_resumed=fact.text)
        case RescueWord.DISARMED:
            it = replace(it, has_advanced=False, is_between=False) if fact.number else it
            return forget(replace(agent, rescue=it), rank), []
        case RescueWord.HOLDS if rank in it.armed:
            it = replace(it, answered=it.answered | {rank}, steps={**it.steps, rank: fact.number})
        case RescueWord.HOLDS_NOTHING:
            it = replace(it, answered=it.answered | {rank}, why_not=it.why_not or fact.text)
        case RescueWord.WRITES if rank in it.armed and not it.is_over:
            return _writes(agent, fact, now)
        case RescueWord.SAVED | RescueWord.FAILED if not it.is_over:
            return _has_written(agent, fact)
    return replace(agent, rescue=it), []


def _of_shards(agent: Agent, word: RescueWord) -> Agent:
    """Record that the training copies its shards in each step (SHARDED), or that all ranks have a new snapshot of it
    (COPIED), which counts as progress."""
    if word is RescueWord.SHARDED:
        return replace(agent, trials=replace(agent.trials, has_shards=True))
    it = replace(agent.rescue, rescued=Rescued(why_not=HAS_SNAPSHOTS, was_tried=True))
    return replace(agent, rescue=it).with_failures(steps=_steps_with_snapshot(agent))


def _steps_with_snapshot(agent: Agent) -> Steps:
    training = agent.trials.training
    return agent.failures.steps if training in agent.trials.dropped else agent.failures.steps.with_snapshot(training)


def forget(agent: Agent, local_rank: int) -> Agent:
    """Remove a worker that has ended or left its training from those that can be rescued, with the step that it held.

    If it was writing the rescue, another worker can take that over.
    """
    it = agent.rescue
    steps = {rank: step for rank, step in it.steps.items() if rank != local_rank}
    writing = None if it.writing is not None and it.writing.local_rank == local_rank else it.writing
    return replace(agent, rescue=replace(it, armed=it.armed - {local_rank}, steps=steps, writing=writing))


def _writes(agent: Agent, fact: RescueNews, now: float) -> tuple[Agent, list[Order]]:
    printed_at = now if agent.rescue.writing is None else agent.rescue.writing.printed_at
    prints = now >= printed_at + PRINT_S
    shown = "" if agent.rescue.writing is None else agent.rescue.writing.text  # all nodes print each new one
    writing = Writing(
        local_rank=fact.local_rank,
        due_at=now + STALL_S + fact.number / FLUSH_BYTES_A_S,
        printed_at=now if prints else printed_at,
        text=fact.text if prints or not shown else shown,
    )
    agent = replace(agent, rescue=replace(agent.rescue, writing=writing))
    return agent, [LogLine(Topic.NEWS, fact.text)] if prints else []


def _has_written(agent: Agent, fact: RescueNews) -> tuple[Agent, list[Order]]:
    """Record that a worker's write has succeeded or failed, and print its text.

    It was either ordered by `WriteRescue`, or the worker has written by itself, for an agreed stop or at the end of a
    training.
    """
    saved = fact.word is RescueWord.SAVED
    state = RescueState.SAVED if saved else RescueState.FAILED
    result = Rescue(state=state, text=fact.text, is_local=not saved and not fact.number)
    is_planned = agent.rescue.asked_at is not None
    it = replace(agent.rescue, writing=None, result=result if is_planned else None)
    if is_planned or fact.text:  # the rescue at the end of a training has none, and another training may follow
        step = it.steps.get(fact.local_rank, fact.number) if saved else 0
        place = HAS_SNAPSHOTS if agent.trials.has_shards else ""
        it = replace(it, rescued=Rescued(saved=saved, step=step, why_not=place if saved else fact.text, was_tried=True))
    if saved and not is_planned:
        rescued = with_rescue(agent)
        # Each round may save the end of an earlier training again.
        agent = rescued if fact.text else rescued.with_failures(steps=_steps_with_snapshot(agent))
    agent = replace(agent, rescue=it)
    return agent, [LogLine(Topic.NEWS if saved else Topic.WARN, fact.text)] if fact.text else []


def with_rescue(agent: Agent) -> Agent:
    """Record that the present training has a rescue, and count that as progress for `--no-progress-restarts`.

    It does not count if an earlier rescue of this training was set aside, because the job may have repeated the same
    steps.
    """
    steps = (
        agent.failures.steps if agent.trials.training in agent.trials.dropped else agent.failures.steps.with_rescue()
    )
    trials = replace(agent.trials, saved=agent.trials.saved | {agent.trials.training})
    return replace(agent, trials=trials).with_failures(steps=steps)
