"""Apply the facts about the workers of one round: their start, their replies and their ends."""

from __future__ import annotations

import signal

from msgspec.structs import replace

from rdzv.node.agent import (
    agreed_stop,
    bad_host,
    checkpoints,
    first_failure,
    messages,
    rescue,
    services,
    survivors,
    verdicts,
    vitals,
    work,
)
from rdzv.node.agent.facts import (
    CollectiveFailed,
    EvidenceCollected,
    HangSuspected,
    LoadFault,
    MasterReached,
    MasterUnreachable,
    Measured,
    OnlyDumps,
    RescueNews,
    RescueWord,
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
from rdzv.node.agent.hangs import with_hang
from rdzv.node.agent.model import CHOSEN, WORKER_HUNG, Failure, WorkerGroup
from rdzv.node.agent.no_progress import later
from rdzv.node.agent.orders import LogLine, Topic
from rdzv.node.agent.rules import Step
from rdzv.node.agent.state import Agent
from rendezvousd.common.backports import assert_never
from rendezvousd.common.exit_codes import BAD_NUMBERS
from rendezvousd.common.model import (
    ALONE,
    DIVERGED,
    HOPELESS,
    IN_DOUBT,
    NO_PROGRESS,
    NOT_FINITE,
    OOM,
    PRELOAD,
    PROBED,
    SPAWN,
    WENT_BACK,
    WorkerGroupPhase,
)
from rendezvousd.common.text import cut, exception_at
from rendezvousd.common.text_tags import STEPPING_ASIDE
from rendezvousd.common.verdicts import error_of
from rendezvousd.common.vitals import RefusedUpdate

FAILURES_MAX = 8  # a node with 64 workers need not report 64 times what the first failures show
AT_ONCE_S = 1.0  # workers that fail sooner are still importing modules
PAUSE_MIN_S = 1.0  # after the second such failure in a row; each further one doubles it
PAUSE_MAX_S = 16.0  # below 30 s, after which the daemon gives away the seat of a node without an offer
PAUSE_GROWTHS_MAX = 10  # the maximum is reached by then, and the power must not overflow
# Bytes of one failure's text. With the note that cut() adds, this is below the daemon's own limit of 8 KiB.
TEXT_MAX = 8128
_FAILING_WORDS = {
    RescueWord.PROBED: PROBED,
    RescueWord.UNREAD: WENT_BACK,
    RescueWord.DIVERGED: DIVERGED,
    RescueWord.IN_DOUBT: IN_DOUBT,
}


def apply(agent: Agent, worker_group: WorkerGroup, fact: RoundFact, now: float) -> Step:
    """Return the node after a fact about its present worker group."""
    match fact:
        case MasterReached():
            if (
                worker_group.phase is not WorkerGroupPhase.STARTING
                or worker_group.spawned
                or worker_group.terminated
                or not agent.is_current
                or agent.leaving_for_good
            ):
                return agent, []
            return services.spawn_when_ready(agent, worker_group, now)
        case MasterUnreachable():
            if worker_group.phase is not WorkerGroupPhase.STARTING or worker_group.spawned:
                return agent, []
            worker_group = replace(
                worker_group, phase=WorkerGroupPhase.STOPPED, terminated=True, master_unreachable=True
            )
            return replace(agent, worker_group=worker_group, worker_lease=None, idle_at=now), [
                LogLine(Topic.WARN, fact.text)
            ]
        case WorkersStarted():
            worker_group = replace(
                worker_group.moved({WorkerGroupPhase.STARTING: WorkerGroupPhase.RUNNING}), started_at=now
            )
            return replace(agent, worker_group=worker_group), []
        case SpawnFailed():
            return replace(agent, worker_group=_spawn_failed(agent, worker_group, fact, now)), []
        case WorkerEnded():
            return _after_worker(rescue.forget(agent, fact.local_rank), worker_group, fact)
        case RescueNews():
            return _rescue_news(agent, worker_group, fact, now)
        case WorkersGone() | WorkersStopped():
            return _no_worker_left(agent, worker_group, fact, now)
        case _:
            return replace(agent, worker_group=_of_live_workers(agent, worker_group, fact, now)), []


def _rescue_news(agent: Agent, group: WorkerGroup, fact: RescueNews, now: float) -> Step:
    kind = _FAILING_WORDS.get(fact.word)
    if fact.word is RescueWord.UNFIT and fact.text.startswith(STEPPING_ASIDE) and agent.config.on_step_loss == "fail":
        kind = WENT_BACK
    if kind is None:
        return rescue.apply(agent, fact, now)
    if group.stop_at is not None or group.terminated:
        return agent, []
    return replace(agent, worker_group=_failed(group, group.failure(fact.local_rank, fact.text, now, kind))), []


def _after_worker(agent: Agent, worker_group: WorkerGroup, fact: WorkerEnded) -> Step:
    orders = [] if fact.exit_code or fact.signal else survivors.peer_finished(agent)
    if _has_used_up_grace(agent, worker_group, fact):
        who = worker_group.assignment.who(fact.local_rank)
        orders.append(LogLine(Topic.WARN, messages.killed_after_grace(who, agent.config.stop_grace_s)))
    agent = replace(agent, learned_imports=agent.learned_imports.after_worker(fact))
    return replace(agent, worker_group=_worker_ended(agent, worker_group, fact)), orders


def _has_used_up_grace(agent: Agent, group: WorkerGroup, fact: WorkerEnded) -> bool:
    """Return whether --shutdown-timeout has ended the worker. A part of it may have passed before the stop."""
    if fact.signal != signal.SIGKILL or group.stop_at is None or fact.local_rank in group.ended:
        return False
    if agent.skips_grace or group.lease_expired or agent.break_kind == WORKER_HUNG or fact.kind == OOM:
        return False
    grace_s = agent.config.stop_grace_s
    before_s = grace_s / 2 if agent.break_kind in CHOSEN else min(first_failure.WAIT_S, grace_s / 4)
    return fact.at >= group.stop_at + grace_s - before_s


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
    """Return the worker group with what its workers have replied, or what the launcher has seen of them."""
    match fact:
        case HangSuspected() | EvidenceCollected():
            return with_hang(agent, worker_group, fact)
        case StopPromised():
            return agreed_stop.promised(worker_group, fact)
        case StopMissed() | StopPlanned():
            return agreed_stop.with_deadline(worker_group, fact, now)
        case StopSaved():  # they are now stopped as leftovers are, so their exit codes do not count
            return replace(worker_group.moved({WorkerGroupPhase.RUNNING: WorkerGroupPhase.DRAINED}), stopped=True)
        case WorkersSeen():
            return work.seen(worker_group, fact)
        case WorkersBegan():
            return work.began(agent, worker_group, fact, now)
        case ServiceSeen():
            return replace(worker_group, service=fact.state)
        case SizesRequested():
            return replace(worker_group, world_sizes=fact.world_sizes)
        case Measured():
            return _measured(vitals.measured(worker_group, fact), fact, now)
        case OnlyDumps():
            return replace(worker_group, vitals=replace(worker_group.vitals, only_dumps=True))
        case CollectiveFailed():
            return _collective_failed(worker_group, fact, now)
        case _:
            assert_never(fact)


def _measured(group: WorkerGroup, fact: Measured, now: float) -> WorkerGroup:
    """A worker that has refused an update has failed, and stays alive for the rescue."""
    it = fact.value
    if not isinstance(it, RefusedUpdate) or group.stop_at is not None or group.terminated:
        return group
    local_rank = it.rank - group.assignment.first_rank
    failure = group.failure(local_rank, cut(fact.text, TEXT_MAX), now, NOT_FINITE, victim=not it.is_origin)
    return _failed(group, replace(failure, exit_code=BAD_NUMBERS))


def _collective_failed(worker_group: WorkerGroup, fact: CollectiveFailed, now: float) -> WorkerGroup:
    if worker_group.stop_at is not None or worker_group.terminated:
        return worker_group
    failure = worker_group.failure(fact.local_rank, cut(fact.text, TEXT_MAX), now, fact.kind, victim=True)
    return _failed(worker_group, failure)


def _no_worker_left(agent: Agent, worker_group: WorkerGroup, fact: WorkersGone | WorkersStopped, now: float) -> Step:
    """Apply WorkersGone, which counts only after an order to stop, or WorkersStopped, which counts only without one."""
    ordered = worker_group.stop_at is not None
    if worker_group.terminated or ordered is isinstance(fact, WorkersStopped):
        return agent, []
    if ordered:
        stopped = WorkerGroupPhase.LEASE_EXPIRED if worker_group.lease_expired else WorkerGroupPhase.STOPPED
        step = later(worker_group.step, fact.step) if isinstance(fact, WorkersGone) else worker_group.step
        worker_group = replace(worker_group.moved({WorkerGroupPhase.STOPPING: stopped}), terminated=True, step=step)
        if isinstance(fact, WorkersGone):
            worker_group = replace(worker_group, is_stranded=fact.is_stranded, blames_slots=fact.blames_slots)
            worker_group = replace(worker_group, resize_cost_s=fact.resize_cost_s)
            counted_step, counts_from_round = fact.counted
            worker_group = replace(worker_group, counted_step=counted_step, counts_from_round=counts_from_round)
        agent = replace(agent, worker_group=worker_group, worker_lease=None, idle_at=now)
        if isinstance(fact, WorkersGone) and fact.reached is not None and not worker_group.is_probe:
            agent = replace(agent, reached_step=(worker_group.assignment.round, fact.reached))
            if rescue.has_ended_training(agent, is_done=fact.is_done):
                agent = replace(agent, ended_round=worker_group.assignment.round)
        return _after_instant_failure(agent, worker_group, now)
    # The report that they are stopped breaks the round for all nodes, and uses no restart.
    phases = dict.fromkeys((WorkerGroupPhase.STARTING, WorkerGroupPhase.RUNNING), WorkerGroupPhase.STOPPED)
    worker_group = replace(worker_group.moved(phases), terminated=True, stop_at=now)
    return replace(agent, worker_group=worker_group, worker_lease=None, idle_at=now), []


def _after_instant_failure(agent: Agent, worker_group: WorkerGroup, now: float) -> Step:
    """Pause before the next offer if workers failed at once, from the second time in a row on. The script will probably
    fail again. In an outage, the daemon makes the pauses."""
    has_other_pause = worker_group.verdict.is_try or bad_host.cannot_start(agent)
    if has_other_pause or not any(_failed_at_once(worker_group, failure) for failure in worker_group.failures):
        return replace(agent, instant_failures=0), []
    agent = replace(agent, instant_failures=agent.instant_failures + 1)
    seat = worker_group.assignment
    last = seat.restart_count >= seat.max_restarts or any(f.kind in HOPELESS for f in worker_group.failures)
    if agent.instant_failures < 2 or last or agent.leaving_for_good:
        return agent, []
    pause_s = min(PAUSE_MIN_S * 2 ** min(agent.instant_failures - 2, PAUSE_GROWTHS_MAX), PAUSE_MAX_S)
    agent = replace(agent, pause_until=now + pause_s)
    return agent, [LogLine(Topic.NEWS, messages.pausing(pause_s, agent.instant_failures))]


def _failed_at_once(worker_group: WorkerGroup, failure: Failure) -> bool:
    """Return whether the worker failed at once. A signal is sent from outside, so it does not count."""
    if failure.kind == SPAWN:
        return True
    return (
        worker_group.started_at is not None
        and not failure.signal
        and failure.ended_at < worker_group.started_at + AT_ONCE_S
    )


def _spawn_failed(agent: Agent, worker_group: WorkerGroup, fact: SpawnFailed, now: float) -> WorkerGroup:
    if worker_group.stop_at is not None:
        return worker_group  # the stop was ordered before
    failure = worker_group.failure(fact.local_rank, cut(fact.text, TEXT_MAX), now, fact.kind)
    return _failed(worker_group, replace(failure, at_start=_is_at_start(agent, worker_group, failure)))


def _worker_ended(agent: Agent, worker_group: WorkerGroup, fact: WorkerEnded) -> WorkerGroup:
    if fact.local_rank in worker_group.ended:
        return worker_group
    step = later(worker_group.step, fact.step)
    worker_group = replace(worker_group, ended=worker_group.ended | {fact.local_rank}, step=step)
    if fact.exit_code == 0 and fact.signal == 0 and not agent.config.has_ready_check:
        worker_group = replace(worker_group, finished=True, stopped=worker_group.stopped or fact.stopped)
        if worker_group.stop_at is None:  # a script closes its connections before it exits, so its victims are quicker
            failures = (replace(it, kind=ALONE) if it.victim and not it.kind else it for it in worker_group.failures)
            worker_group = replace(worker_group, failures=tuple(failures))
        if len(worker_group.ended) < worker_group.assignment.slots:
            return worker_group
        end = WorkerGroupPhase.DRAINED if worker_group.stopped else WorkerGroupPhase.SUCCEEDED
        return worker_group.moved({WorkerGroupPhase.STARTING: end, WorkerGroupPhase.RUNNING: end})
    if worker_group.stop_at is not None and fact.at >= worker_group.stop_at:
        # It ended after the order to stop, so it is no failure. Its exception may still clear the quickest node.
        has_raised = not fact.victim and not worker_group.late_error and exception_at(fact.text) is not None
        return replace(worker_group, late_error=error_of(fact.text)) if has_raised else worker_group
    verdict = worker_group.verdict
    is_same_error = verdict.error == error_of(fact.text, fact.exit_code, fact.signal)
    is_expected = bool(agent.rescue.unfit) or (is_same_error and (verdict.is_try or worker_group.is_probe))
    is_expected = is_expected or fact.load_fault is LoadFault.TORN
    is_suspect = agent.learned_imports.may_have_caused(fact) or agent.taken_files.may_have_caused(fact, worker_group)
    kind = PRELOAD if fact.is_late or (is_suspect and not is_expected) else fact.kind
    failure = Failure(
        rank=worker_group.assignment.first_rank + fact.local_rank,
        local_rank=fact.local_rank,
        exit_code=fact.exit_code,
        signal=fact.signal,
        text=cut(agent.learned_imports.text_of(fact), TEXT_MAX),
        ended_at=fact.at,
        victim=fact.victim,
        kind=kind or (ALONE if fact.victim and worker_group.finished else ""),
        pid=fact.pid,
        ended_unix_s=fact.unix_s,
        preceding=fact.preceding,
    )
    if not agent.rescue.resumed and _is_at_start(agent, worker_group, failure):
        failure = replace(failure, at_start=True)
    # The failure of a victim shows nothing about progress, and must not become the root cause.
    is_stuck = not (fact.victim or kind) and verdicts.is_stuck(
        replace(agent, worker_group=worker_group), fact.step, failure
    )
    is_stuck = is_stuck or (not (fact.victim or kind) and checkpoints.cannot_resume(agent, worker_group, fact))
    return _failed(worker_group, replace(failure, kind=NO_PROGRESS) if is_stuck else failure)


def _is_at_start(agent: Agent, group: WorkerGroup, failure: Failure) -> bool:
    return agent.starts.is_at_start(group, failure, could_not_start=bad_host.cannot_start(agent))


def _failed(worker_group: WorkerGroup, failure: Failure) -> WorkerGroup:
    failures = sorted((*worker_group.failures, failure), key=lambda f: f.ended_at)
    return replace(worker_group, phase=WorkerGroupPhase.FAILED, failures=tuple(failures[:FAILURES_MAX]))
