"""Decide what a node does next: (agent, fact, now) → (agent, orders). Pure.

As in the daemon, there are two kinds of change. A *fact* changes only what it names: a desired state arrived, a worker
ended, a store was opened. Then the *rules* in settle.py order what has to be done now:

    stop workers that may not run → drop unused stores → take an assigned seat → offer, if ready → exit, if over

So the order of facts does not matter, and a repeated fact does no harm.
"""

from __future__ import annotations

from msgspec.structs import replace

from rdzv.node.agent import replies, round_facts, rounds, urgency
from rdzv.node.agent.config import Config
from rdzv.node.agent.diagnosis import vitals
from rdzv.node.agent.facts import (
    Alerted,
    CannotHost,
    CheckpointsSeen,
    CommandChecked,
    Continuable,
    DaemonAway,
    DaemonRefused,
    DesiredStateReceived,
    DrainRequested,
    Fact,
    FilesTaken,
    HardwareRead,
    LeaseEnds,
    LeaveRequested,
    LinkClosed,
    LoopChanged,
    OverwriteRefused,
    PausesLearnt,
    PeerTried,
    RoundFact,
    SavesSeen,
    ScriptRead,
    Signalled,
    SignFact,
    StoreFailed,
    StoreLost,
    StoreOpened,
    Surveyed,
    TimePassed,
    TrainingUsed,
    Unreaped,
    WorkerEnded,
    ZygoteLearns,
)
from rdzv.node.agent.failures import gate, peers
from rdzv.node.agent.inprocess import late_seats, survivors
from rdzv.node.agent.membership import drains, lease_end, leaving, offers, program, signs
from rdzv.node.agent.membership.lease_end import lease_ends, lease_ends_at, may_start
from rdzv.node.agent.membership.leaving import PASSED_ON
from rdzv.node.agent.membership.state import Away
from rdzv.node.agent.model import LoopPhase
from rdzv.node.agent.orders import SendReport
from rdzv.node.agent.persistence import trainings
from rdzv.node.agent.preload import fall_back
from rdzv.node.agent.report import report
from rdzv.node.agent.rescue import worker_news
from rdzv.node.agent.settle import settle, wakes_at
from rdzv.node.agent.state import Agent, Step
from rdzv.node.agent.work import checkpoints
from rendezvousd.common.backports import assert_never

__all__ = [
    "PASSED_ON",
    "Agent",
    "Config",
    "begin",
    "lease_ends",
    "lease_ends_at",
    "may_start",
    "report",
    "step",
    "wakes_at",
    "watchdog_ends_at",
]


def begin(config: Config, now: float) -> Step:
    """Return the state of a new node, and its first orders. It already opens a store for its first offer, before it
    reaches a daemon."""
    loops = {0: LoopPhase.STARTS} if config.never_replaced else {}
    away = Away(since=now, text="not reached yet")
    agent = Agent(config=config, program=config.program, away=away, idle_at=now).with_inprocess(loops=loops)
    return settle(trainings.used(agent, config.earlier_trainings), now)


def step(agent: Agent, fact: Fact, now: float) -> Step:
    """Apply `fact` and then all rules, and return the new state with the orders to run in sequence.

    If the node's report has changed, the first order sends it. After an `Exit`, no fact changes anything.
    """
    if agent.exited:
        return agent, []
    before = report(agent)
    agent, logged = _apply(agent, fact, now)
    if isinstance(fact, WorkerEnded) and fact.is_late:
        group = agent.worker_group
        agent, lines = fall_back.without_forks(
            agent, agent.watermark.round if group is None else group.assignment.round
        )
        logged += lines
    agent, orders = settle(agent, now)
    after = report(agent)
    if after == before:
        return agent, [*logged, *orders]
    # The report comes first: other nodes must learn of a failure before this node spends time on it.
    return agent, [SendReport(report=after, at_once=urgency.is_urgent(agent, before, after)), *logged, *orders]


def watchdog_ends_at(agent: Agent) -> float | None:
    """Return when the watchdog kills all processes of the node for lack of a daemon, by CLOCK_BOOTTIME. None: never."""
    return lease_end.watchdog_ends_at(agent, has_waiting_workers=bool(survivors.waiting(agent)))


def _apply(agent: Agent, fact: Fact, now: float) -> Step:  # noqa: C901  one case for each fact
    if isinstance(fact, RoundFact):
        if agent.inprocess.set_up.uid and fact.round_uid == agent.inprocess.set_up.uid:
            return late_seats.apply(agent, fact)
        group = agent.worker_group
        is_late = group is None or group.round_uid != fact.round_uid  # about an earlier round of this node
        return (agent, []) if group is None or is_late else round_facts.apply(agent, group, fact, now)
    if isinstance(fact, SignFact):
        return signs.apply(agent, fact, now, is_saving=agent.is_saving)
    match fact:
        case ScriptRead():
            return program.read(agent, fact), []
        case DesiredStateReceived():
            return replies.received(agent, fact.desired_state, now)
        case DaemonAway():
            return replies.missed(agent, fact, now)
        case DaemonRefused() | CannotHost():
            return replace(agent, refused=fact.text), []
        case StoreOpened() | StoreFailed() | StoreLost():
            return offers.apply(agent, fact, now)
        case LoopChanged(phase=LoopPhase.STARTS):
            return late_seats.turn_off(agent, fact.text)
        case LoopChanged() | LinkClosed():
            return survivors.apply(agent, fact)
        case Signalled():
            return survivors.adapt(leaving.signalled(agent, fact.signal, now, rounds.savable(agent)), now)
        case LeaveRequested():
            return survivors.adapt(leaving.requested(agent, fact), now)
        case DrainRequested():
            return drains.drain(agent, fact, now, rounds.savable(agent))
        case LeaseEnds():
            return survivors.adapt(lease_end.apply(agent, fact, now), now)
        case PeerTried():
            return peers.tried(agent, fact), []
        case FilesTaken():
            return agent.with_preload(
                taken_files=replace(agent.preload.taken_files, are_unproven=fact.are_unproven)
            ), []
        case ZygoteLearns():
            return agent.with_preload(learns_since=now if fact.is_learning else None), []
        case HardwareRead() | CommandChecked() | Unreaped():
            return gate.apply(agent, fact, now)
        case TrainingUsed():
            return trainings.used(worker_news.used(agent, fact), [fact.training]), []
        case Continuable():
            return replace(agent, trials=replace(agent.trials, rescue_from=fact.path)), []
        case Alerted():
            return vitals.alerted(agent, fact), []
        case PausesLearnt():
            return agent.with_remembered(pauses=agent.remembered.pauses.merge(fact.pauses)), []
        case SavesSeen() | CheckpointsSeen() | OverwriteRefused():
            return checkpoints.apply(agent, fact, now), []
        case Surveyed():
            return agent.with_diagnosis(survey=fact), []
        case TimePassed():
            return agent, []
        case _:
            assert_never(fact)
