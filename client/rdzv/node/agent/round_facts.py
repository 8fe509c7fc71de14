"""Apply the facts about the workers of one round: their start, their replies and their ends."""

from __future__ import annotations

from msgspec.structs import replace

from rdzv.node.agent import messages
from rdzv.node.agent.diagnosis import vitals
from rdzv.node.agent.diagnosis.hangs import with_hang
from rdzv.node.agent.facts import (
    CollectiveFailed,
    EvidenceCollected,
    HangSuspected,
    MasterReached,
    MasterUnreachable,
    Measured,
    OnlyDumps,
    RescueNews,
    RoundFact,
    ServiceSeen,
    SizesRequested,
    SpawnFailed,
    StopMissed,
    StopPlanned,
    StopPromised,
    StopSaved,
    WorkerEnded,
    WorkersBegan,
    WorkersGone,
    WorkersSeen,
    WorkersStarted,
    WorkersStopped,
)
from rdzv.node.agent.failures import backoff, classify
from rdzv.node.agent.inprocess import survivors
from rdzv.node.agent.membership import drains, seats, workers
from rdzv.node.agent.model import WorkerGroup
from rdzv.node.agent.orders import LogLine, Topic
from rdzv.node.agent.rescue import sigterm, worker_news
from rdzv.node.agent.state import Agent, Step
from rdzv.node.agent.work import busy, going_back
from rendezvousd.common.backports import assert_never
from rendezvousd.common.model import WorkerGroupPhase


def apply(agent: Agent, group: WorkerGroup, fact: RoundFact, now: float) -> Step:
    """Pass a fact about `group`, the node's present worker group, to the rules that it concerns."""
    match fact:
        case MasterReached():
            return survivors.adapt(seats.master_reached(agent, group, now), now)
        case MasterUnreachable():
            return seats.master_unreachable(agent, group, fact.text, now)
        case WorkersStarted():
            return replace(agent, worker_group=workers.started(group, now)), []
        case SpawnFailed():
            return replace(agent, worker_group=classify.spawn_failed(agent, group, fact, now)), []
        case WorkerEnded():
            return _after_worker(worker_news.forget(agent, fact.local_rank), group, fact)
        case RescueNews():
            return worker_news.apply(agent, group, fact, now)
        case WorkersGone():
            return _workers_gone(agent, group, fact, now)
        case WorkersStopped():
            is_expected = group.terminated or group.stop_at is not None
            return (agent if is_expected else workers.stopped_from_outside(agent, group, now)), []
        case _:
            return replace(agent, worker_group=_of_live_workers(agent, group, fact, now)), []


def _after_worker(agent: Agent, worker_group: WorkerGroup, fact: WorkerEnded) -> Step:
    orders = [] if fact.exit_code or fact.signal else survivors.peer_finished(agent)
    if classify.has_used_up_grace(agent, worker_group, fact):
        who = worker_group.assignment.who(fact.local_rank)
        orders.append(LogLine(Topic.WARN, messages.killed_after_grace(who, agent.config.stop_grace_s)))
    agent = agent.with_preload(learned_imports=agent.preload.learned_imports.after_worker(fact))
    return replace(agent, worker_group=_worker_ended(agent, worker_group, fact)), orders


def _worker_ended(agent: Agent, group: WorkerGroup, fact: WorkerEnded) -> WorkerGroup:
    """Return `group` after the end of one worker, which is a success, the result of a stop, or a failure."""
    if fact.local_rank in group.ended:
        return group
    group = workers.ended(group, fact)
    if workers.is_success(agent, fact):
        return workers.succeeded(group, fact)
    if workers.was_stopped(group, fact):
        return classify.after_stop(group, fact)
    return workers.failed(group, classify.of_end(agent, group, fact))


def _workers_gone(agent: Agent, group: WorkerGroup, fact: WorkersGone, now: float) -> Step:
    """Terminate `group` after its ordered stop, keep what the daemon needs for its verdict, and begin a back-off if the
    workers have failed at once. Without such an order, the fact changes nothing."""
    if group.terminated or group.stop_at is None:
        return agent, []
    counted_step, counts_from_round = fact.counted
    group = replace(
        group,
        is_stranded=fact.is_stranded,
        blames_slots=fact.blames_slots,
        resize_cost_s=fact.resize_cost_s,
        counted_step=counted_step,
        counts_from_round=counts_from_round,
    )
    agent = going_back.note_end(workers.gone(agent, group, fact, now), group, fact)
    return backoff.after_round(agent, group, now)


def _of_live_workers(  # noqa: C901  one case for each fact
    agent: Agent,
    worker_group: WorkerGroup,
    fact: HangSuspected
    | EvidenceCollected
    | StopPromised
    | StopMissed
    | StopPlanned
    | StopSaved
    | WorkersSeen
    | WorkersBegan
    | ServiceSeen
    | SizesRequested
    | Measured
    | OnlyDumps
    | CollectiveFailed,
    now: float,
) -> WorkerGroup:
    """Return `worker_group` updated with a fact that causes no order by itself: a reply of its workers, or something
    that the launcher has seen or measured of them."""
    match fact:
        case HangSuspected() | EvidenceCollected():
            return with_hang(agent, worker_group, fact)
        case StopPromised():
            return drains.promised(worker_group, fact)
        case StopMissed() | StopPlanned():
            return sigterm.with_deadline(worker_group, fact, now)
        case StopSaved():  # they are now stopped as leftovers are, so their exit codes do not count
            return replace(worker_group.moved({WorkerGroupPhase.RUNNING: WorkerGroupPhase.DRAINED}), stopped=True)
        case WorkersSeen():
            return busy.seen(worker_group, fact)
        case WorkersBegan():
            return going_back.began(agent, worker_group, fact, now)
        case ServiceSeen():
            return replace(worker_group, service=fact.state)
        case SizesRequested():
            return replace(worker_group, world_sizes=fact.world_sizes)
        case Measured():
            return classify.refused_update(vitals.measured(worker_group, fact), fact, now)
        case OnlyDumps():
            return replace(worker_group, vitals=replace(worker_group.vitals, only_dumps=True))
        case CollectiveFailed():
            return classify.collective_failed(worker_group, fact, now)
        case _:
            assert_never(fact)
