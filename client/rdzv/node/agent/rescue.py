"""The node's part in a rescue (`--rescue`): a surviving worker saves the last finished step before it is stopped.

    the workers must stop → AskHolders → HOLDS → the daemon names this node → WriteRescue → SAVED or FAILED → Stop

rendezvousd.core.rules.rescue chooses the node, and rdzv.rescue has the worker's part. Each wait has a limit here, so
the daemon waits without one.
"""

from __future__ import annotations

import enum
import signal

from msgspec.structs import replace

from rdzv.node.agent import messages
from rdzv.node.agent.facts import RescueNews, RescueWord, TrainingUsed
from rdzv.node.agent.model import WORKER_FAILED, WORKER_HUNG, Assignment, Cause, DesiredState
from rdzv.node.agent.no_progress import Steps
from rdzv.node.agent.orders import AskHolders, DropRescue, LogLine, Order, Topic, WriteRescue
from rdzv.node.agent.rescue_state import RoundRescue, Writing
from rdzv.node.agent.state import Agent
from rendezvousd.common.model import (
    HAS_SNAPSHOTS,
    NO_PROGRESS,
    NO_RETRY,
    Rescue,
    Rescued,
    RescuePlan,
    RescueState,
    WorkerGroupPhase,
)
from rendezvousd.common.text_tags import STEPPING_ASIDE

ANSWER_S = 10.0  # a worker first finishes the update that it is in
HUNG_ANSWER_S = 2.0  # these have been idle for long, so only a halted one is silent
PLAN_S = 5.0  # after the answers, if the daemon does not know that this node can rescue
STALL_S = 60.0  # without progress of a write
FLUSH_BYTES_A_S = 50e6  # what it has written may still be in the page cache, so this extends the limit
PRINT_S = 5.0

_BY_HANDLER = (128 + signal.SIGINT, 128 + signal.SIGTERM)
_TRAINS = (WorkerGroupPhase.STARTING, WorkerGroupPhase.RUNNING)


class _Wait(enum.Enum):
    ANSWERS = enum.auto()
    WRITE = enum.auto()
    DAEMON = enum.auto()
    PLAN = enum.auto()
    OTHERS = enum.auto()


def apply(agent: Agent, fact: RescueNews, now: float) -> tuple[Agent, list[Order]]:
    """Return the agent after a message of a worker of its present round."""
    if fact.word in (RescueWord.SHARDED, RescueWord.COPIED):
        return _of_shards(agent, fact.word), []
    if fact.word is RescueWord.UNFIT:
        return replace(agent, rescue=replace(agent.rescue, unfit=agent.rescue.unfit or fact.text)), []
    if fact.word is RescueWord.INTERRUPTED:
        return replace(agent, rescue=replace(agent.rescue, was_interrupted=True)), []
    return _of_holder(agent, fact, now)


def used(agent: Agent, fact: TrainingUsed) -> Agent:
    """Return the agent that knows whether this training reports its resume."""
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
    """Return the agent after SHARDED or COPIED."""
    if word is RescueWord.SHARDED:
        return replace(agent, trials=replace(agent.trials, has_shards=True))
    it = replace(agent.rescue, rescued=Rescued(why_not=HAS_SNAPSHOTS, was_tried=True))
    return replace(agent, rescue=it, steps=_steps_with_snapshot(agent))


def _steps_with_snapshot(agent: Agent) -> Steps:
    training = agent.trials.training
    return agent.steps if training in agent.trials.dropped else agent.steps.with_snapshot(training)


def forget(agent: Agent, local_rank: int) -> Agent:
    """Return the agent without this worker, which has ended or left its training. Another one takes its write over."""
    it = agent.rescue
    steps = {rank: step for rank, step in it.steps.items() if rank != local_rank}
    writing = None if it.writing is not None and it.writing.local_rank == local_rank else it.writing
    return replace(agent, rescue=replace(it, armed=it.armed - {local_rank}, steps=steps, writing=writing))


def follow(agent: Agent, _: float) -> tuple[Agent, list[Order]]:
    """End the rescue if its workers are stopped before it is over, as at the end of their lease."""
    group, it = agent.worker_group, agent.rescue
    if group is None or (group.stop_at is None and not group.terminated):
        return agent, []
    over = replace(it, is_over=True, writing=None if group.terminated else it.writing)
    return (agent if over == it else replace(agent, rescue=over)), []


def keeps_lease(agent: Agent, desired: DesiredState) -> bool:
    """Return whether this reply renews the lease of workers whose round has broken. The daemon seals no round before
    their rescue is over, or a lease after the last heartbeat of their node."""
    group = agent.worker_group
    is_last = group is not None and group.round_uid == desired.watermark.round_uid
    return agent.rescue.goes_on and is_last and desired.work.can_rescue


def before_stop(agent: Agent, now: float) -> tuple[Agent, list[Order]]:
    """Do the next step of the rescue. Call this when the workers must stop, and stop them once it `is_over`."""
    it, group = agent.rescue, agent.worker_group
    if it.is_over or group is None:
        return agent, []
    if not it.armed or agent.leaving_for_good or it.result is not None or _is_left_out(agent):
        agent = _noted(agent, messages.LEFT_AT_ONCE) if it.armed and agent.leaving_for_good else agent
        return _without_rescue(agent, it.why_not if it.result is None else "")
    if it.asked_at is None:
        # These workers never train again, so a daemon without memory must not adopt their round as a running one.
        group = group.moved(dict.fromkeys(_TRAINS, WorkerGroupPhase.STOPPING))
        asked = replace(it, asked_at=now)
        away = agent.away if agent.away is None else replace(agent.away, reported=False)  # training no longer continues
        return replace(agent, worker_group=group, rescue=asked, phases_since=None, away=away), [AskHolders(it.armed)]
    plan = _plan(agent)
    if plan is not None and plan.outcome:
        return _finish(agent if plan.saved else _noted(agent, plan.outcome), plan.outcome, saved=plan.saved)
    if it.writing is not None and plan is not None and plan.writer not in ("", agent.config.node_uid):
        return _finish(agent, "")  # this node was taken for lost, and another one has taken over
    return _wait(agent, plan, now)


def due_at(agent: Agent) -> float | None:
    """Return when the present wait of the rescue ends. None: there is none, or another node has its limit."""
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
    """Return the local ranks that get no grace: their training thread waits for ever, or they belong to a probe, in
    which no signal handler may write a checkpoint."""
    if (group := agent.worker_group) is not None and group.is_probe:
        return frozenset(range(group.assignment.slots)) - group.ended
    return agent.rescue.answered - (agent.worker_group.ended if agent.worker_group is not None else frozenset())


def _wait(agent: Agent, plan: RescuePlan | None, now: float) -> tuple[Agent, list[Order]]:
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
    """Return whether a later round may train already."""
    group = agent.worker_group
    return group is None or group.lease_expired or agent.watermark.round > group.assignment.round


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
    """Before a stop, the worker has written by itself: for an agreed stop, or at the end of a training."""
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
        rescued = _with_rescue(agent)
        # Each round may save the end of an earlier training again.
        agent = rescued if fact.text else replace(rescued, steps=_steps_with_snapshot(agent))
    agent = replace(agent, rescue=it)
    return agent, [LogLine(Topic.NEWS if saved else Topic.WARN, fact.text)] if fact.text else []


def _with_rescue(agent: Agent) -> Agent:
    """A new rescue proves progress, also in a later training of the script, whose steps begin at 0 again. After a drop
    it does not: the job may have repeated the same steps."""
    steps = agent.steps if agent.trials.training in agent.trials.dropped else agent.steps.with_rescue()
    trials = replace(agent.trials, saved=agent.trials.saved | {agent.trials.training})
    return replace(agent, trials=trials, steps=steps)


def _without_rescue(agent: Agent, why: str) -> tuple[Agent, list[Order]]:
    """`why`: empty if there is nothing to print."""
    return _finish(_noted(agent, why), messages.not_rescued(why) if why else "")


def _noted(agent: Agent, why: str) -> Agent:
    """Return the agent that reports why it has rescued nothing, unless it has written."""
    it = agent.rescue
    if it.rescued.was_tried or not why:
        return agent
    return replace(agent, rescue=replace(it, rescued=Rescued(why_not=why, was_tried=it.writing is not None)))


def _finish(agent: Agent, text: str, *, saved: bool = False) -> tuple[Agent, list[Order]]:
    """Let the workers be stopped."""
    agent = replace(agent, rescue=replace(agent.rescue, is_over=True))
    return agent, [LogLine(Topic.NEWS if saved else Topic.WARN, text)] if text else []


def set_aside(agent: Agent, why: str, *, with_record: bool) -> tuple[Agent, list[Order]]:
    """Take the rescues from which the last workers have resumed out of use. `with_record`: as in DropRescue."""
    if why.startswith(STEPPING_ASIDE):
        return _step_aside(agent, why)
    trainings = agent.rescue.resumed
    trials = replace(agent.trials, saved=agent.trials.saved - trainings, dropped=agent.trials.dropped | trainings)
    text = f"the rescue is set aside, because {why}"
    orders: list[Order] = [LogLine(Topic.WARN, f"{text}; the job goes back to its last checkpoint")]
    orders += [DropRescue(training, with_record=with_record) for training in sorted(trainings)]
    return replace(agent, trials=trials, rescue=replace(agent.rescue, set_aside=text)), orders


def _step_aside(agent: Agent, why: str) -> tuple[Agent, list[Order]]:
    """Take all trainings of the job out of use. A worker's alert has had the line; see rdzv.rescue.worker.contract."""
    trainings = agent.rescue.resumed.union(agent.trainings)
    trials = replace(agent.trials, saved=frozenset(), dropped=agent.trials.dropped | trainings)
    orders: list[Order] = [DropRescue(training, is_for_good=True) for training in sorted(trainings)]
    steps = replace(agent.steps, has_stepped_aside=True)
    return replace(agent, trials=trials, steps=steps, rescue=replace(agent.rescue, set_aside=why)), orders


def begin_round(agent: Agent) -> Agent:
    """Return the agent for a new worker group. It still has the last one."""
    aside = agent.rescue.set_aside
    agent = _with_rescue(agent) if is_rescued(agent) and agent.trials.training and not aside else agent
    # The script loads the file of a rescue point by itself, so no worker reports that.
    return replace(agent, rescue=RoundRescue(not_resumed=aside, resumed=agent.trials.saved - agent.trials.announced))


def has_ended_training(agent: Agent, *, is_done: bool) -> bool:
    """Return whether the last step of the workers was the end of a training that has a rescue. No round repeats its
    steps, so those of the next round belong to another one. `is_done`: as in WorkersGone."""
    return agent.rescue.is_between or (is_done and agent.rescue.has_advanced and not agent.rescue.was_interrupted)


def is_rescued(agent: Agent) -> bool:
    """Return whether a node has saved the last step of the broken round of this worker group."""
    plan, result = _plan(agent), agent.rescue.result
    return (plan is not None and plan.saved) or (result is not None and result.state is RescueState.SAVED)


def sits_out(agent: Agent) -> bool:
    """Return whether a round trains without this node, so its workers cannot bring their shards along."""
    desired = agent.desired_state
    is_later = desired is not None and bool(desired.active_round_uid) and not agent.is_current
    return desired is not None and is_later and not isinstance(desired.status, Assignment)


def is_fault_of_script(cause: Cause | None) -> bool:
    """Return whether this root cause is a worker that has ended by its own exception or exit code."""
    failure = cause.failure if cause is not None and cause.kind == WORKER_FAILED else None
    if failure is None or failure.signal or failure.victim:
        return False
    # A handler of a signal exits as a shell would report that signal.
    return failure.kind in ("", NO_RETRY, NO_PROGRESS) and failure.exit_code not in _BY_HANDLER
