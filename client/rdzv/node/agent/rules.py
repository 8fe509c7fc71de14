"""The rules that `agent.step` applies after every fact, in the order of `settle`.

Each rule is a function (agent, now) → (agent, orders).
"""

from __future__ import annotations

import signal
from typing import TypeAlias

from msgspec.structs import replace

from rdzv.node.agent import (
    agreed_stop,
    bad_host,
    checkpoints,
    first_failure,
    gate,
    kept_store,
    late_seats,
    messages,
    peers,
    program,
    rescue,
    services,
    signs,
    survivors,
    verdicts,
    vitals,
    work,
)
from rdzv.node.agent.facts import LeaseEnds, LeaveRequested
from rdzv.node.agent.hangs import collect_evidence, stop_grace_s
from rdzv.node.agent.lease import WorkerLease
from rdzv.node.agent.line_kinds import LineKind
from rdzv.node.agent.model import RESTART_REQUESTED, UNSERVED, Assignment, Ended, Offer, Removed, Waiting, WorkerGroup
from rdzv.node.agent.orders import DropStore, Exit, LogLine, OpenStore, Order, ReachMaster, Stop, Topic
from rdzv.node.agent.state import Agent
from rdzv.node.agent.taken_files import WITHOUT_FILES
from rendezvousd.common.exit_codes import DO_NOT_RUN_AGAIN, DRAINED, RUN_AGAIN, USAGE
from rendezvousd.common.model import Outcome, WaitReason, WorkerGroupPhase
from rendezvousd.common.text_tags import OF_COMMANDS, OF_SUBMISSIONS

WARM_UP_S = 60.0  # the longest time that a new node learns before it joins a running job
STORE_GIVE_UP_S = 30.0  # after failing this long to open a bootstrap store, something is wrong with the host
# A node that knows of the job's success waits this long for a daemon, so that no spare runs the script again. This
# covers a failover, and a restart with its recovery window.
SUCCESS_WAIT_S = 60.0
LAST_REPORT_S = (
    1.0  # for the daemon to receive that this node leaves; a broken stream would take about as long to notice
)

Step: TypeAlias = tuple[Agent, list[Order]]


def settle(agent: Agent, now: float) -> Step:
    orders: list[Order] = []
    for rule in (
        _give_up_daemon,
        _give_up_waiting,
        _give_up_barrier,
        agreed_stop.adopt_drain,
        agreed_stop.open_gate,
        agreed_stop.give_up,
        agreed_stop.check_stop,
        services.follow,
        first_failure.note,
        _name_failure,
        work.follow,
        vitals.follow,
        signs.follow,
        checkpoints.follow,
        _stop_workers,
        rescue.follow,
        survivors.release_stop,
        _drop_hosted,
        _fall_back,
        _drop_taken_files,
        late_seats.follow,
        _take_seat,
        _check_script,
        collect_evidence,
        agreed_stop.take_part,
        _warm_up,
        bad_host.follow,
        gate.check,
        _keep_offer,
        peers.check,
        _end,
    ):
        agent, more = rule(agent, now)
        orders.extend(more)
    return agent, orders


def _give_up_daemon(agent: Agent, now: float) -> Step:
    """Leave the job if no daemon has answered for `daemon_loss_timeout_s`."""
    at = _daemon_given_up_at(agent)
    if at is None or now < at:
        return agent, []
    assert agent.away is not None
    reason = messages.daemon_given_up(agent.config.endpoints, at - agent.away.since, agent.away.text)
    asked = LeaveRequested(signal=0, reason=reason)
    logged: list[Order] = (
        [] if agent.no_processes else [LogLine(Topic.WARN, messages.leaving(asked, agent.config.stop_grace_s))]
    )
    return replace(agent, leaving=asked), logged


def daemon_loss_timeout_s(agent: Agent) -> float | None:
    """Return how long the processes of this node go on without a daemon. None: without a limit.

    No collective ends a service. If its daemon can only be lost together with a member, its round is over by then.
    """
    config, group = agent.config, agent.worker_group
    has_lost_member = group is not None and group.assignment.host_seat and not config.daemon_moves
    if config.daemon_loss_timeout_s is None and config.service and has_lost_member and not agent.no_processes:
        return config.join_timeout_s
    return config.daemon_loss_timeout_s


def _daemon_given_up_at(agent: Agent) -> float | None:
    """Return when a node that once had a daemon, and has not succeeded, stops waiting for it. None: never."""
    timeout_s = daemon_loss_timeout_s(agent)
    if (
        timeout_s is None
        or agent.away is None
        or agent.desired_state is None
        or agent.leaving_for_good
        or agent.succeeded
    ):
        return None
    return agent.away.since + timeout_s


def _give_up_waiting(agent: Agent, now: float) -> Step:
    """Leave the job if this node has been a spare for `spare_timeout_s`."""
    at = _spare_until(agent)
    if at is None or now < at:
        return agent, []
    assert agent.desired_state is not None
    assert agent.config.spare_timeout_s is not None
    reason = messages.spare_given_up(agent.config.spare_timeout_s, agent.desired_state.explain)
    return replace(agent, leaving=LeaveRequested(signal=0, reason=reason)), []


def _spare_until(agent: Agent) -> float | None:
    """Return when a spare leaves. None: this node is no spare, or has no limit."""
    if agent.spare_since is None or agent.config.spare_timeout_s is None or agent.leaving_for_good:
        return None
    return agent.spare_since + agent.config.spare_timeout_s


def _give_up_barrier(agent: Agent, now: float) -> Step:
    """Leave the job `exit_barrier_timeout_s` after the success of this node. The daemon keeps the success."""
    at = _barrier_until(agent)
    if at is None or now < at:
        return agent, []
    reason = messages.barrier_given_up(at - agent.idle_at)
    return replace(agent, leaving=LeaveRequested(signal=0, reason=reason, succeeded=True)), []


def _barrier_until(agent: Agent) -> float | None:
    timeout_s = agent.config.exit_barrier_timeout_s
    if timeout_s is None or not agent.succeeded or not agent.no_processes or agent.leaving_for_good:
        return None
    return agent.idle_at + timeout_s if kept_store.waits_until(agent) is None else None


def _stop_workers(agent: Agent, now: float) -> Step:
    worker_group = agent.worker_group
    if worker_group is None or worker_group.terminated:
        return agent, []
    if worker_group.stop_at is not None:
        return signs.kill(agent, now) or (agent, [])
    # This also applies after a success: the node may not offer itself before all leftovers of its workers are gone.
    if (
        agent.is_current
        and not worker_group.cannot_continue
        and worker_group.phase not in (WorkerGroupPhase.SUCCEEDED, WorkerGroupPhase.DRAINED)
        and not agent.leaving_for_good
        and agent.rescue.asked_at is None
        and not worker_group.stop_missed
    ):
        return agent, []
    if (killed := signs.kill(agent, now)) is not None:
        return killed
    if (at := work.phases_due_at(agent)) is not None and now < at:
        return agent, []
    waits = (at := first_failure.due_at(agent)) is not None and now < at
    if waits and not agent.rescue.armed:
        return agent, []
    agent, orders = rescue.before_stop(agent, now)
    if waits or not agent.rescue.is_over:
        return agent, orders
    agent, more = _order_stop(agent, worker_group, now)
    return agent, [*orders, *more]


def _order_stop(agent: Agent, worker_group: WorkerGroup, now: float) -> Step:
    stopping = {
        WorkerGroupPhase.STARTING: WorkerGroupPhase.STOPPING,
        WorkerGroupPhase.RUNNING: WorkerGroupPhase.STOPPING,
    }
    if not worker_group.spawned:
        worker_group = replace(worker_group.moved(dict.fromkeys(stopping, WorkerGroupPhase.STOPPED)), terminated=True)
        return replace(agent, worker_group=worker_group, worker_lease=None, idle_at=now), []
    next_round = worker_group.phase is not WorkerGroupPhase.SUCCEEDED and not agent.leaving_for_good
    agent = replace(agent, worker_group=replace(worker_group.moved(stopping), stop_at=now))
    number = (agent.leaving.signal if agent.leaving is not None else 0) or signal.SIGTERM
    waited_s = first_failure.waited_s(agent, now) if agent.phases_since is None else now - agent.phases_since
    grace_s = max(0.0, stop_grace_s(agent) - waited_s)
    agent = replace(agent, phases_since=None)
    keep = next_round and agent.break_kind != RESTART_REQUESTED
    stop = Stop(round_uid=worker_group.round_uid, signal=int(number), grace_s=grace_s, next_round=next_round)
    stop = replace(stop, save_s=checkpoints.save_s(agent, worker_group, waited_s))
    return survivors.stop(agent, replace(stop, given_up=rescue.frozen(agent)), now, keep=keep)


def _drop_hosted(agent: Agent, now: float) -> Step:
    """Drop the store of a round once the round is over for all nodes. Until then other nodes may use it."""
    worker_group = agent.worker_group
    if not agent.hosted or worker_group is None or not worker_group.terminated or agent.is_current:
        return agent, []
    return replace(agent, hosted=""), [DropStore(agent.hosted)]


def _take_seat(agent: Agent, now: float) -> Step:
    desired_state = agent.desired_state
    if (
        desired_state is None
        or agent.leaving_for_good
        or not isinstance(desired_state.status, Assignment)
        or not agent.no_processes
        or late_seats.delays_seat(agent)
    ):
        return agent, []
    seat, last = desired_state.status, agent.worker_group
    # Round numbers only grow, so this seat was taken before if its number is not greater than the last one.
    if seat.round_uid != desired_state.active_round_uid or (last is not None and seat.round <= last.assignment.round):
        return agent, []
    offer = agent.offer
    worker_group = WorkerGroup(assignment=seat, verdict=verdicts.before(agent, seat))
    if not worker_group.is_probe and not seat.service:  # these lose no step
        worker_group = replace(worker_group, after_step=work.step_before(agent, seat))
    agent, noticed = verdicts.begin_round(agent, seat, desired_state.cause)
    agent = rescue.begin_round(late_seats.seated(agent))
    if agent.config.has_worker_lease:
        lease = WorkerLease(round_uid=seat.round_uid)
        sent_at = desired_state.sent_at if desired_state.sent_at is not None else 0.0
        agent = replace(
            agent, worker_lease=lease.renewed(desired_state.active_round_uid, sent_at, desired_state.lease_s)
        )
    logged = LogLine(
        Topic.NEWS,
        messages.formed(seat, desired_state.work.getting_ready),
        is_repeated=verdicts.is_announced(agent, seat),
        kind=LineKind.ROUND,
        round=seat.round,
        for_job=messages.formed(seat, is_for_job=True),
    )
    agent, warnings = _warn_of_seat(agent, seat)
    noticed += warnings
    if offer is not None and offer.port is not None and offer.offer_id == seat.master_offer_id:
        agent, spawn = services.spawn_when_ready(replace(agent, offer=None, hosted=offer.offer_id), worker_group, now)
        return agent, [*noticed, logged, *spawn]
    # Each offer is assigned at most once, so an offer that is not this round's store is of no use.
    drops: list[Order] = [] if offer is None else [DropStore(offer.offer_id)]
    agent = replace(agent, offer=None)
    if seat.group_rank == 0:
        worker_group = replace(worker_group, phase=WorkerGroupPhase.STOPPED, terminated=True, store_lost=True)
        logged = LogLine(Topic.WARN, messages.own_store_lost(seat))
        return replace(agent, worker_group=worker_group, worker_lease=None, idle_at=now), [*drops, *noticed, logged]
    if not seat.store_served or seat.service:
        agent, spawn = services.spawn_when_ready(agent, worker_group, now)
        return agent, [*drops, *noticed, logged, *spawn]
    own_port = (offer.port or 0) if offer is not None else 0
    reach = ReachMaster(round_uid=seat.round_uid, addr=seat.master_addr, port=seat.master_port, own_port=own_port)
    return replace(agent, worker_group=worker_group), [*drops, *noticed, logged, reach]


def _check_script(agent: Agent, now: float) -> Step:
    agent, lines = program.follow(agent)
    agent, orders = _stop_workers(agent, now) if lines else (agent, [])
    return agent, [*lines, *orders]


def _warn_of_seat(agent: Agent, seat: Assignment) -> Step:
    """Print the warnings about a round that the last one did not have."""
    notices = dict.fromkeys(seat.notice.splitlines())
    if agent.config.rescue and seat.round == 1 and not seat.max_restarts:
        notices[messages.NO_RESTART] = None
    mixed_jobs = "; ".join(text for text in notices if text.startswith((OF_SUBMISSIONS, OF_COMMANDS)))
    lines: list[Order] = [LogLine(Topic.WARN, text) for text in notices if text not in agent.warned]
    return replace(agent, warned=frozenset(notices), mixed_jobs=mixed_jobs or agent.mixed_jobs), lines


def _fall_back(agent: Agent, _: float) -> Step:
    old = agent.learned_imports
    new = old.after_cause(agent.desired_state.cause if agent.desired_state is not None else None)
    if new == old or new.last is None or agent.late_round:
        return agent, []
    text = messages.fell_back(new.last) if new.has_fallen_back else messages.learns_again()
    has_changed = new.has_fallen_back != old.has_fallen_back
    return replace(agent, learned_imports=new), [LogLine(Topic.WARN, text)] if has_changed else []


def _drop_taken_files(agent: Agent, _: float) -> Step:
    if agent.desired_state is None or agent.worker_group is None or agent.is_current:
        return agent, []  # the cause belongs to a round before this node's workers
    files = agent.taken_files.after_cause(agent.desired_state.cause)
    if files == agent.taken_files or agent.worker_group.assignment.round == agent.late_round:
        return agent, []
    return replace(agent, taken_files=files), [LogLine(Topic.WARN, WITHOUT_FILES)]


def _warm_up(agent: Agent, now: float) -> Step:
    """Take back the offer of a new node that is about to be let in while its zygote learns. All other nodes would wait
    for its imports, and they can train instead. The daemon's replies to heartbeats bring this rule up again.

    Rule "Warm up": A new node takes back its offer if a running round would be broken for it while its zygote learns,
    for a minute at most.
    Why: The other nodes can train instead of waiting for its imports.
    Checked in tests/node/unit/agent/test_learned_imports.py.
    """
    desired, since = agent.desired_state, agent.learns_since
    status = desired.status if desired is not None and desired.active_round_uid else None
    if not isinstance(status, Waiting) or since is None or now >= since + WARM_UP_S or agent.set_up.uid:
        return (replace(agent, warms_up=False) if agent.warms_up else agent), []
    assert desired is not None
    if agent.warms_up or status.reason is not WaitReason.GROWING or not 0 < status.left_s <= desired.lease_s / 3:
        return agent, []
    return replace(agent, warms_up=True), [LogLine(Topic.NEWS, messages.warming_up(since + WARM_UP_S - now))]


def _keep_offer(agent: Agent, now: float) -> Step:
    """Keep exactly one offer while the node is free, and none otherwise. The offer names the last round known to be
    over."""
    if agent.pause_until and now >= agent.pause_until:
        agent = replace(agent, pause_until=0.0)
    after, offer = _offerable(agent), agent.offer
    if (offer is not None and offer.after == after) or late_seats.delays_seat(agent):  # it may be the round's store
        return agent, []
    if after is None:
        agent = replace(agent, trouble=None)
    orders: list[Order] = [] if offer is None else [DropStore(offer.offer_id)]
    agent = replace(agent, offer=None)
    if after is None or (agent.trouble is not None and now < agent.trouble.retry_at):
        return agent, orders
    suffix = "" if agent.config.serves_stores else UNSERVED
    offer = Offer(offer_id=f"{agent.config.node_uid}-{agent.offers_made + 1}{suffix}", after=after)
    return replace(agent, offer=offer, offers_made=agent.offers_made + 1), [*orders, OpenStore(offer.offer_id)]


def _offerable(agent: Agent) -> str | None:
    """Return the round that an offer has to name, or None if this node may not offer now."""
    worker_group, desired_state = agent.worker_group, agent.desired_state
    if agent.leaving_for_good or not agent.no_processes or agent.pause_until or agent.warms_up or agent.gate.unreaped:
        return None
    if desired_state is None:
        return ""
    if worker_group is not None and agent.is_current and not worker_group.cannot_continue:
        return None  # all workers succeeded, and this still counts
    # A round without this node counts as over for it, so it can be ready as a spare.
    return desired_state.watermark.round_uid


def _end(agent: Agent, now: float) -> Step:
    exit_ = _exit(agent, now) if agent.no_processes else None
    if exit_ is None:
        return agent, []
    if not exit_.code:
        exit_ = replace(exit_, text=exit_.text + vitals.reservation(agent))
    if exit_.has_failed:
        exit_ = replace(exit_, text="; ".join((exit_.text, *checkpoints.explanations(agent))))
    if exit_.is_outcome and agent.mixed_jobs:
        exit_ = replace(exit_, text=f"{exit_.text}; warning: {agent.mixed_jobs}")
    group = agent.worker_group
    if exit_.code == DRAINED and not exit_.is_outcome and group and group.failures and not rescue.is_rescued(agent):
        exit_ = replace(exit_, text=messages.unsaved(exit_.text, group.failures[0].rank))
    return replace(agent, exited=True), [
        replace(agreed_stop.with_code_of_signal(agent, exit_), last_stop=survivors.last_stop(agent))
    ]


def _exit(agent: Agent, now: float) -> Exit | None:
    over, trouble = agent.final_status, agent.trouble
    if isinstance(over, Removed):
        text = messages.removed(over) if agent.drain is None or agent.drain.by_daemon else messages.left(agent.drain)
        return Exit(code=over.exit_code, text=text)
    if isinstance(over, Ended):
        if over.may_exit or agent.leaving is not None or now >= agent.final_status_at + agent.lease_s:
            code = 0 if over.outcome is Outcome.SUCCEEDED else over.exit_code or 1
            failed = over.outcome is Outcome.FAILED
            return Exit(code=code, text=messages.ended(over), is_outcome=True, has_failed=failed, cause=over.cause)
        return None
    if agent.refused:
        return Exit(code=USAGE, text=agent.refused)
    if agent.leaving is not None:
        code = 128 + agent.leaving.signal if agent.leaving.signal else DRAINED if agent.leaving.drained else RUN_AGAIN
        code = 0 if agent.leaving.succeeded else USAGE if agent.leaving.refused else code
        is_bad_host = code == RUN_AGAIN and bad_host.own_verdict(agent) is not None
        return Exit(code=code, text=messages.left(agent.leaving), is_bad_host=is_bad_host, flush_s=LAST_REPORT_S)
    if trouble is not None and agent.offer is None and now >= trouble.since + STORE_GIVE_UP_S:
        return Exit(code=RUN_AGAIN, text=messages.store_given_up(trouble.text, STORE_GIVE_UP_S), flush_s=LAST_REPORT_S)
    until = gives_up_at(agent)
    return None if until is None or now < until else _give_up(agent, now)


def _name_failure(agent: Agent, _: float) -> Step:
    """Print once which worker has failed, if no daemon can name the root cause. A victim would mislead."""
    group = agent.worker_group
    if agent.away is None or group is None or agent.cause_printed[0] == group.round_uid:
        return agent, []
    failure = next((failure for failure in group.failures if not failure.victim), None)
    if failure is None:
        return agent, []
    text = messages.failed_without_daemon(group.assignment, failure)
    return replace(agent, cause_printed=(group.round_uid, text)), [LogLine(Topic.WARN, text)]


def _give_up(agent: Agent, now: float) -> Exit:
    """Return the Exit of a node that has waited long enough for a daemon that can serve it."""
    if agent.succeeded:
        return _end_without_daemon(agent, now)
    if agent.unstored is not None:
        return messages.nothing_stored(agent.config.join_timeout_s, agent.unstored.text, agent.worker_group)
    assert agent.away is not None
    return messages.no_daemon_found(
        agent.config.endpoints, agent.config.join_timeout_s, agent.away.text, agent.worker_group
    )


def _end_without_daemon(agent: Agent, now: float) -> Exit:
    """Return the Exit of a node whose workers have succeeded.

    Rule "Known success": Without a daemon, a launcher exits with 0 only if it is the only member, or all members have
    reported their success to the first node, or under `--exit-barrier-timeout`.
    Why: Rank 0 may have died while it wrote the model, and one node's exit code can complete a scheduler's job.
    Checked in tests/node/unit/agent/test_signs.py.
    """
    trouble = "" if agent.unstored is None else agent.unstored.text
    if not _knows_success(agent) and agent.config.exit_barrier_timeout_s is None:
        return Exit(code=RUN_AGAIN, text=messages.outcome_unknown(agent.config.join_timeout_s, trouble))
    lost = agent.unstored or agent.away
    assert lost is not None
    waited_s = success_wait_s(agent) if kept_store.waits_until(agent) is None else now - lost.since
    if kept_store.outlasts_wait(agent):
        return Exit(code=DO_NOT_RUN_AGAIN, text=messages.success_not_recorded(waited_s, trouble))
    if _knows_success(agent):
        return Exit(code=0, text=messages.succeeded_without_daemon(waited_s, trouble), is_outcome=True)
    return Exit(code=0, text=messages.succeeded_alone(waited_s, trouble))


def _knows_success(agent: Agent) -> bool:
    assert agent.worker_group is not None
    return agent.worker_group.assignment.group_size == 1 or signs.lingers_until(agent) is not None


def gives_up_at(agent: Agent) -> float | None:
    """Return when a node stops waiting for a daemon. None: it has a daemon that stores changes, or it has
    processes."""
    trouble = agent.unstored or agent.away
    if trouble is None or not agent.no_processes:
        return None
    since = max(trouble.since, agent.idle_at)
    store_until = kept_store.waits_until(agent) or 0.0
    if not agent.succeeded:
        has_failed = agent.worker_group is not None and bool(agent.worker_group.failures)
        return max(since + agent.config.join_timeout_s, store_until if has_failed else 0.0)
    if _knows_success(agent) or agent.config.exit_barrier_timeout_s is not None:
        return max(since + success_wait_s(agent), signs.lingers_until(agent) or 0.0, store_until)
    return max(since, agent.signs.at if agent.away is not None else 0.0) + agent.config.join_timeout_s


def success_wait_s(agent: Agent) -> float:
    """Return how long a node that knows of the job's success waits for a daemon. If the daemon left with the node that
    hosted it, and this node is the only one left, no other node depends on the outcome."""
    assert agent.worker_group is not None
    hosted = agent.desired_state is not None and agent.desired_state.hosted_by not in ("", agent.config.node_name)
    return (
        0.0
        if hosted
        and agent.away is not None
        and not agent.config.daemon_moves
        and agent.worker_group.assignment.group_size == 1
        else SUCCESS_WAIT_S
    )


def wakes_at(agent: Agent) -> float | None:
    """Return when the agent needs the next TimePassed. None: only other facts change its state."""
    limits = (
        _daemon_given_up_at(agent),
        agreed_stop.gate_opens_at(agent),
        agreed_stop.given_up_at(agent),
        agreed_stop.stop_checked_at(agent),
        survivors.due_at(agent),
        None if agent.rescue.goes_on else first_failure.due_at(agent),
        rescue.due_at(agent),
        gate.due_at(agent),
        _barrier_until(agent),
        work.phases_due_at(agent),
        signs.due_at(agent),
    )
    instants = [at for at in limits if at is not None]
    if not agent.no_processes:
        return min(instants, default=None)
    if (spare_until := _spare_until(agent)) is not None:
        instants.append(spare_until)
    if agent.trouble is not None and agent.offer is None:
        instants.append(agent.trouble.retry_at)
    if agent.pause_until and not agent.leaving_for_good:
        instants.append(agent.pause_until)
    if isinstance(agent.final_status, Ended):
        instants.append(agent.final_status_at + agent.lease_s)
    elif (alone := gives_up_at(agent)) is not None:
        instants.append(alone)
    return min(instants, default=None)


def lease_ends_at(agent: Agent) -> float | None:
    """Return when the agent needs the next LeaseEnds, by CLOCK_BOOTTIME: first to send TERM to the workers, then to
    kill them. None: no worker has a lease, or the kill was ordered."""
    lease, worker_group = agent.worker_lease, agent.worker_group
    if lease is None or worker_group is None or lease.kill_ordered:
        return None
    return lease.term_at(agent.config.stop_grace_s) if worker_group.stop_at is None else lease.kill_at()


def may_start(agent: Agent, now: float) -> bool:
    """Return whether ordered workers may still start, after their preparation; `now` is by CLOCK_BOOTTIME. None start
    shortly before the end of a lease, or after a stop has begun."""
    worker_group, ends_at = agent.worker_group, lease_ends_at(agent)
    return worker_group is not None and worker_group.stop_at is None and (ends_at is None or now < ends_at)


def watchdog_ends_at(agent: Agent) -> float | None:
    """Return when the watchdog kills all processes, by CLOCK_BOOTTIME. None: never. Workers that wait for the next
    round need no lease of a round, only a daemon."""
    if agent.worker_lease is not None:
        return agent.worker_lease.until
    desired_state = agent.desired_state
    if not survivors.waiting(agent) or desired_state is None or desired_state.sent_at is None:
        return None
    return desired_state.sent_at + desired_state.lease_s


def lease_ends(agent: Agent, now: float) -> LeaseEnds:
    """Return the fact that is due at `lease_ends_at`; `now` is by CLOCK_BOOTTIME."""
    lease = agent.worker_lease
    assert lease is not None
    late_s = now - lease.term_at(agent.config.stop_grace_s)
    return LeaseEnds(round_uid=lease.round_uid, late_s=late_s, left_s=max(0.0, lease.kill_at() - now))
