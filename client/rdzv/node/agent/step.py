"""Decide what a node does next: (agent, fact, now) → (agent, orders). Pure.

As in the daemon, there are two kinds of change. A *fact* changes only what it names: a desired state arrived, a worker
ended, a store was opened. Then the *rules* in rules.py order what has to be done now:

    stop workers that may not run → drop unused stores → take an assigned seat → offer, if ready → exit, if over

So the order of facts does not matter, and a repeated fact does no harm. A round has these phases on a node:

    STARTING → RUNNING → SUCCEEDED
       │          ├───→ DRAINED                  the workers have saved their state after an agreed stop
       │          ├───→ FAILED                   a worker failed; the other workers of the node are stopped
       └──────────┴───→ STOPPING → STOPPED       the round broke, the node leaves, or its store was lost
                        └────────→ LEASE_EXPIRED no daemon renewed the lease

It has `terminated` when none of its processes is left. Only then may the node offer itself for the next round.
"""

from __future__ import annotations

import signal

from msgspec.structs import replace

from rdzv.node.agent import (
    agreed_stop,
    checkpoints,
    decisions,
    gate,
    hangs,
    kept_store,
    late_seats,
    left_out,
    messages,
    peers,
    program,
    rescue,
    round_facts,
    services,
    signs,
    survivors,
    trainings,
    urgency,
    verdicts,
    vitals,
    waits,
)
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
from rdzv.node.agent.line_kinds import LineKind
from rdzv.node.agent.model import DEPARTURES, Cause, DesiredState, Ended, LoopPhase, Removed, Waiting, WorkerGroup
from rdzv.node.agent.orders import DropStore, LogLine, Order, SendReport, SignalWorkers, Stop, Topic
from rdzv.node.agent.rules import (
    Step,
    daemon_loss_timeout_s,
    lease_ends,
    lease_ends_at,
    may_start,
    settle,
    wakes_at,
    watchdog_ends_at,
)
from rdzv.node.agent.state import Agent, Away, Config, StoreTrouble, report
from rendezvousd.common.backports import assert_never
from rendezvousd.common.model import HOPELESS, NOT_FINITE, SPAWN, JobWatermark, WaitReason, WorkerGroupPhase
from rendezvousd.common.text_tags import OTHER_HOST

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

STORE_RETRY_S = 1.0  # between two attempts to open a bootstrap store
TROUBLE_LASTS_S = 10.0  # a store that was open this long ends the trouble before it
CAUSE_S = 1.0  # for the cause to settle: nodes report their failures one after the other
# Longer if the job may end with this failure, which then has one line for both; and if a worker failed that is probably
# the victim of another failure.
UNSETTLED_S = 5.0
AWAY_QUIET_S = 2.0  # a shorter absence of the daemon is not printed
# Schedulers send these to warn the script, not to end it.
PASSED_ON = (signal.SIGUSR1, signal.SIGUSR2)


def begin(config: Config, now: float) -> Step:
    """Return a new node and its first orders. It opens a store for its first offer before it reaches a daemon."""
    loops = {0: LoopPhase.STARTS} if config.never_replaced else {}
    away = Away(since=now, text="not reached yet")
    agent = Agent(config=config, loops=loops, program=config.program, away=away, idle_at=now)
    return settle(trainings.used(agent, config.earlier_trainings), now)


def step(agent: Agent, fact: Fact, now: float) -> Step:
    """Return the node after `fact`, and its orders, to be executed in this sequence. After an Exit there are no
    orders."""
    if agent.exited:
        return agent, []
    before = report(agent)
    agent, logged = _apply(agent, fact, now)
    if isinstance(fact, WorkerEnded) and fact.is_late:
        group = agent.worker_group
        agent, lines = program.without_forks(agent, agent.watermark.round if group is None else group.assignment.round)
        logged += lines
    agent, orders = settle(agent, now)
    after = report(agent)
    if after == before:
        return agent, [*logged, *orders]
    # The report comes first: other nodes must learn of a failure before this node spends time on it.
    return agent, [SendReport(report=after, at_once=urgency.is_urgent(agent, before, after)), *logged, *orders]


# ------------------------------------------------------------------------------------------------ facts


def _apply(agent: Agent, fact: Fact, now: float) -> Step:  # noqa: C901  one case for each fact
    if isinstance(fact, RoundFact):
        if agent.set_up.uid and fact.round_uid == agent.set_up.uid:
            return late_seats.apply(agent, fact)
        group = agent.worker_group
        is_late = group is None or group.round_uid != fact.round_uid  # about an earlier round of this node
        return (agent, []) if group is None or is_late else round_facts.apply(agent, group, fact, now)
    if isinstance(fact, SignFact):
        return signs.apply(agent, fact, now)
    match fact:
        case ScriptRead():
            return program.read(agent, fact), []
        case DesiredStateReceived():
            return _desired_state_received(agent, fact.desired_state, now)
        case DaemonAway():
            return _apply_daemon_away(agent, fact, now)
        case DaemonRefused() | CannotHost():
            return replace(agent, refused=fact.text), []
        case StoreOpened() | StoreFailed() | StoreLost():
            return _apply_store_fact(agent, fact, now)
        case LoopChanged(phase=LoopPhase.STARTS):
            return late_seats.turn_off(agent, fact.text)
        case LoopChanged() | LinkClosed():
            return survivors.apply(agent, fact)
        case LeaveRequested() | DrainRequested() | Signalled():
            return _asked_to_leave(agent, fact, now)
        case LeaseEnds():
            return _lease_ends(agent, fact, now)
        case PeerTried():
            return peers.tried(agent, fact), []
        case FilesTaken():
            return replace(agent, taken_files=replace(agent.taken_files, are_unproven=fact.are_unproven)), []
        case ZygoteLearns():
            return replace(agent, learns_since=now if fact.is_learning else None), []
        case HardwareRead() | CommandChecked() | Unreaped():
            return gate.apply(agent, fact, now)
        case TrainingUsed():
            return trainings.used(rescue.used(agent, fact), [fact.training]), []
        case Continuable():
            return replace(agent, rescue_from=fact.path), []
        case Alerted():
            return vitals.alerted(agent, fact), []
        case PausesLearnt():
            return replace(agent, pauses=agent.pauses.merge(fact.pauses)), []
        case SavesSeen() | CheckpointsSeen() | OverwriteRefused():
            return checkpoints.apply(agent, fact, now), []
        case Surveyed():
            return replace(agent, survey=fact), []
        case TimePassed():
            return agent, []
        case _:
            assert_never(fact)


def _daemon_news(agent: Agent, desired_state: DesiredState) -> list[Order]:
    """Return what is new about the daemon, to print."""
    config, old, host = agent.config, agent.desired_state, desired_state.hosted_by
    texts = ["the daemon is back"] if agent.away is not None and agent.away.reported else []
    if host and host != config.node_name and (old is None or old.hosted_by != host):
        texts.append(messages.hosted_by(host))
    lines: list[Order] = [LogLine(Topic.NEWS, text, kind=LineKind.OF_JOB) for text in texts]
    if desired_state.run_id not in ("", config.run_id) and (old is None or old.run_id != desired_state.run_id):
        why = f" (another command runs as {config.run_id})" if config.run_id else ""
        lines.append(LogLine(Topic.NEWS, messages.run_id(desired_state.run_id, why), kind=LineKind.RUN_ID))
    return lines


def _write_trouble(old: DesiredState | None, new: DesiredState) -> list[Order]:
    """Warn once that the daemon cannot store a change. A node whose workers run prints no other explanation."""
    is_news = new.write_trouble and (old is None or not old.write_trouble)
    return [LogLine(Topic.WARN, messages.cannot_store(new.write_trouble))] if is_news else []


def _desired_state_received(agent: Agent, desired_state: DesiredState, now: float) -> Step:
    logged = _daemon_news(agent, desired_state)
    old, offer, agent = agent.desired_state, agent.offer, replace(agent, away=None)
    logged += _write_trouble(old, desired_state)
    since, trouble = now if agent.unstored is None else agent.unstored.since, desired_state.write_trouble
    agent = replace(agent, unstored=Away(since=since, text=trouble) if trouble else None)
    if offer is not None and offer.unconfirmed:
        if old is not None and old.daemon_id == desired_state.daemon_id:
            agent = replace(agent, offer=replace(offer, unconfirmed=False))
        else:  # other workers may have used that store, so the next one is fresh
            logged.append(DropStore(offer.offer_id))
            agent = replace(agent, offer=None)
    if old is not None and old.term == desired_state.term and desired_state.revision < old.revision:
        return agent, logged
    agent = signs.received(hangs.received(agent, desired_state), desired_state, now)
    agent = checkpoints.received(agent, desired_state)
    agent, warnings = decisions.received(agent, desired_state)
    agent, lines = program.without_forks(agent, desired_state.work.late_round)
    logged += [*warnings, *lines]
    earlier_term = agent.earlier_term or (old is not None and old.term != desired_state.term)
    spare = isinstance(desired_state.status, Waiting) and desired_state.status.reason is WaitReason.SPARE
    agent = replace(agent, spare_since=(now if agent.spare_since is None else agent.spare_since) if spare else None)
    agent = replace(
        trainings.received(verdicts.received(agent, desired_state), old, desired_state),
        desired_state=desired_state,
        watermark=_greatest(agent.watermark, desired_state.watermark),
        earlier_term=earlier_term,
        stands_by=waits.stands_by(agent, desired_state),
    )
    if agent.worker_lease is not None and desired_state.sent_at is not None:
        rescues = rescue.keeps_lease(agent, desired_state)
        round_uid = agent.worker_lease.round_uid if rescues else desired_state.active_round_uid
        lease = agent.worker_lease.renewed(round_uid, desired_state.sent_at, desired_state.lease_s)
        agent = replace(agent, worker_lease=lease)
    if isinstance(desired_state.status, Ended | Removed):
        if agent.leaving is not None:
            return agent, logged  # the node leaves for its own reason; this is only the daemon's reply
        if isinstance(agent.final_status, Ended) and isinstance(desired_state.status, Removed):
            # the job has ended with a known outcome; the removal is from a new job with this run id
            return agent, logged
        agent = replace(
            agent,
            final_status=desired_state.status,
            final_status_at=agent.final_status_at if agent.final_status is not None else now,
        )
        if stopping := waits.for_workers(agent, now):
            logged.append(stopping)
    elif isinstance(desired_state.status, Waiting):
        agent, causes = _report_cause(agent, desired_state, old)
        logged += [*causes, waits.for_seat(agent, desired_state.status, desired_state, now)]
    else:
        agent, causes = _report_missed_cause(agent, desired_state)
        logged += [*causes, *services.wait_line(agent)]
    return agent, logged


def _report_cause(agent: Agent, desired_state: DesiredState, old: DesiredState | None) -> Step:
    """Print why a round broke, if this node was in it. The cause may change while the daemon learns more."""
    cause, worker_group = desired_state.cause, agent.worker_group
    if worker_group is None:
        return agent, []
    if cause is None or not cause.text:
        unknown_round = (
            old is not None and old.active_round_uid == worker_group.round_uid and old.term != desired_state.term
        )
        logged = unknown_round and not agent.is_current
        seat = worker_group.assignment
        line = LogLine(Topic.CAUSE, messages.unknown_round(seat), kind=LineKind.BREAK, round=seat.round)
        return agent, [line] if logged else []
    return _print_cause(agent, worker_group, cause) if _is_about(desired_state, worker_group) else (agent, [])


def _report_missed_cause(agent: Agent, desired_state: DesiredState) -> Step:
    """Print the cause if the next round follows at once, so that this node never had to wait."""
    worker_group, cause = agent.worker_group, desired_state.cause
    if worker_group is None or cause is None or not cause.text or not _is_about(desired_state, worker_group):
        return agent, []
    return _print_cause(agent, worker_group, cause)


def _is_about(desired_state: DesiredState, worker_group: WorkerGroup) -> bool:
    """Return whether the cause is about this round. While a round runs, it is about the round before. A node that was
    lost returns when the others already run it."""
    runs = bool(desired_state.active_round_uid)
    return worker_group.assignment.round == desired_state.watermark.round - runs


def _print_cause(agent: Agent, worker_group: WorkerGroup, cause: Cause) -> Step:
    """Print a cause once for each round, and again if it has changed. The next round may break for the same reason."""
    if agent.cause_printed == (worker_group.round_uid, cause.text):
        return agent, []
    if worker_group.verdict.is_try and not cause.final:
        return agent, []  # a try has one line, which ends with the verdict
    seat, failure = worker_group.assignment, cause.failure
    after_s = CAUSE_S
    if (
        failure is not None
        and failure.kind != SPAWN
        and (
            failure.kind in (*HOPELESS, NOT_FINITE)
            or seat.restart_count >= seat.max_restarts
            or (failure.victim and not cause.final)
        )
    ):
        after_s = UNSETTLED_S
    if worker_group.verdict.is_try:
        after_s = 0.0
    kind = LineKind.PEER_LEFT if cause.kind in DEPARTURES else LineKind.BREAK
    is_repeated = verdicts.is_repeated_try(agent)
    logged = LogLine(Topic.CAUSE, messages.broke(seat, cause), cause, after_s, is_repeated, kind=kind, round=seat.round)
    return replace(agent, cause_printed=(worker_group.round_uid, cause.text)), [logged]


def _apply_daemon_away(agent: Agent, fact: DaemonAway, now: float) -> Step:
    if fact.later_round:
        return left_out.note(agent, fact.later_round)
    if agent.offer is not None and agent.offer.port is not None:
        agent = replace(agent, offer=replace(agent.offer, unconfirmed=True))
    away = agent.away or Away(since=now, text=fact.text)
    is_news = OTHER_HOST in fact.text and OTHER_HOST not in away.text
    away = replace(away, text=fact.text, reported=away.reported and not is_news)
    store_until = kept_store.waits_until(agent)
    if agent.succeeded and store_until is not None and now < store_until and not agent.leaving_for_good:
        line = LogLine(Topic.WAIT, messages.waits_for_record(fact.text, store_until - now), after_s=waits.ROUTINE_S)
        return replace(agent, away=away), [line]
    if away.reported or now < away.since + AWAY_QUIET_S or agent.leaving_for_good:
        return replace(agent, away=away), []
    if agent.no_processes and not agent.succeeded:
        left_s = agent.config.join_timeout_s - (now - max(away.since, agent.idle_at))
        logged = waits.for_daemon(agent, fact.text, left_s)
        return replace(agent, away=away), [logged]
    if agent.succeeded:
        text = messages.away_after_success(fact.text)
    elif agent.worker_lease is not None:
        text = messages.away_with_lease(fact.text, agent.worker_lease.lease_s)
    elif agent.rescue.goes_on or agreed_stop.gate_opens_at(replace(agent, away=away)) is not None:
        text = messages.away_while_held(fact.text)
    else:
        text = messages.away_while_training(fact.text, daemon_loss_timeout_s(agent))
    return replace(agent, away=replace(away, reported=True)), [LogLine(Topic.WARN, text)]


def _signalled(agent: Agent, number: int, now: float) -> Step:
    if (drained := agreed_stop.signalled(agent, number, now)) is not None:
        agent, orders = drained
    elif number in PASSED_ON:
        orders = [SignalWorkers(signal=number, after_s=agreed_stop.ECHO_S)]
    else:
        agent, orders = _asked_to_leave(agent, LeaveRequested(signal=number, reason=messages.got(number)), now)
    return replace(agent, signalled_at=now, got_sigterm=agent.got_sigterm or number == signal.SIGTERM), orders


def _asked_to_leave(agent: Agent, fact: LeaveRequested | DrainRequested | Signalled, now: float) -> Step:
    if isinstance(fact, Signalled):
        return _signalled(agent, fact.signal, now)
    if isinstance(fact, DrainRequested):
        return agreed_stop.drain(agent, fact, now)
    if agent.leaving is not None:
        return survivors.hurry(replace(agent, skips_grace=True), now)
    if fact.signal and agent.drain is not None and agent.drain.signal:  # as a second signal does without --rescue
        return survivors.hurry(replace(agent, leaving=fact, skips_grace=True), now)
    logged: list[Order] = []
    if not agent.no_processes:
        logged = [LogLine(Topic.NEWS, messages.leaving(fact, agent.config.stop_grace_s), kind=LineKind.STOPS)]
    return replace(agent, leaving=fact), logged


def _lease_ends(agent: Agent, fact: LeaseEnds, now: float) -> Step:
    """End the round on this node, even if a daemon answers later."""
    worker_group, lease = agent.worker_group, agent.worker_lease
    if worker_group is None or lease is None or worker_group.round_uid != fact.round_uid:
        return agent, []
    if worker_group.stop_at is not None:
        return (
            survivors.hurry(replace(agent, worker_lease=replace(lease, kill_ordered=True)), now)
            if fact.left_s <= 0
            else (agent, [])
        )
    logged = LogLine(
        Topic.WARN, messages.lease_ends(worker_group.assignment, lease.lease_s, agent.away.text if agent.away else "")
    )
    if not worker_group.spawned:
        worker_group = replace(
            worker_group.moved({WorkerGroupPhase.STARTING: WorkerGroupPhase.LEASE_EXPIRED}),
            terminated=True,
            lease_expired=True,
        )
        return replace(agent, worker_group=worker_group, worker_lease=None, idle_at=now), [logged]
    phases = dict.fromkeys((WorkerGroupPhase.STARTING, WorkerGroupPhase.RUNNING), WorkerGroupPhase.STOPPING)
    worker_group = replace(worker_group.moved(phases), stop_at=now - fact.late_s, lease_expired=True)
    stop = Stop(round_uid=worker_group.round_uid, signal=int(signal.SIGTERM), grace_s=max(0.0, fact.left_s))
    stop = replace(stop, save_s=stop.grace_s)
    agent, orders = survivors.stop(replace(agent, worker_group=worker_group), stop, now, keep=False)
    return agent, [logged, *orders]


def _apply_store_fact(agent: Agent, fact: StoreOpened | StoreFailed | StoreLost, now: float) -> Step:
    offer = agent.offer
    mine = offer is not None and fact.offer_id in (offer.offer_id, "")
    match fact:
        case StoreOpened():
            if offer is None or not mine:
                return agent, []  # dropped while it was being opened; its DropStore is already ordered
            opened = replace(offer, port=fact.port, address=fact.address, mover_port=fact.mover_port)
            return replace(agent, offer=opened), []
        case StoreFailed():
            return _without_store(agent, fact.text, now) if mine else (agent, [])
        case StoreLost():
            if fact.unusable and not agent.succeeded and not agent.leaving_for_good:
                # The next store would fail too, so another round would not help.
                asked = LeaveRequested(signal=0, reason=messages.store_unusable(fact.text))
                return replace(agent, leaving=asked), []
            if agent.hosted and fact.offer_id in (agent.hosted, "") and agent.worker_group is not None:
                agent = replace(agent, hosted="", worker_group=replace(agent.worker_group, store_lost=True))
            if offer is None or not mine:
                return agent, []
            agent, orders = _without_store(agent, fact.text, now)
            return agent, [DropStore(offer.offer_id), *orders]  # it may be opening again
        case _:
            assert_never(fact)


def _without_store(agent: Agent, text: str, now: float) -> Step:
    """Try again at once after the first failure, and after STORE_RETRY_S from then on."""
    before = agent.trouble if agent.trouble is not None and now < agent.trouble.retry_at + TROUBLE_LASTS_S else None
    if before is None:
        trouble = StoreTrouble(since=now, retry_at=now, text=text)
        return replace(agent, offer=None, trouble=trouble), [LogLine(Topic.WARN, messages.store_failed(text))]
    return replace(agent, offer=None, trouble=replace(before, retry_at=now + STORE_RETRY_S, text=text)), []


def _greatest(watermark: JobWatermark, received: JobWatermark) -> JobWatermark:
    if received.job_uid and received.job_uid != watermark.job_uid:
        return received  # the node's job gave way to an older one, so the old values are void
    newer = received if received.round > watermark.round or not watermark.round else watermark
    charged = received if received.charged_round > watermark.charged_round else watermark
    return replace(
        newer,
        restarts_used=max(watermark.restarts_used, received.restarts_used),
        charged_round=charged.charged_round,
        charged_round_uid=charged.charged_round_uid,
    )
