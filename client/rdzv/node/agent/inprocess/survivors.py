"""Which workers live on from one round to the next (`--recovery=inprocess`). See rdzv.inprocess.

    STARTS ──→ IN ──LeaveRound──→ OUT ──Spawn──→ IN
                └──→ DONE, LEFT

A stop is held back while a worker is IN, for `Config.leave_round_s` at most. Then:

    OUT      is kept, and goes on in the next round. If none follows, it is dismissed
    IN       is killed, unless it is only busy and the job needs its state (rdzv.node.agent.work.busy)
    others   are stopped, and started again
"""

from __future__ import annotations

import signal

from msgspec.structs import replace

from rdzv.node.agent import messages
from rdzv.node.agent.facts import LeaveRequested, LinkClosed, LoopChanged
from rdzv.node.agent.inprocess.state import HeldStop
from rdzv.node.agent.membership.drains import echo_left_s
from rdzv.node.agent.model import RESTART_REQUESTED, Assignment, LoopPhase, WatchReason
from rdzv.node.agent.orders import (
    Dismiss,
    GiveUp,
    KillNow,
    LeaveRound,
    LogLine,
    Order,
    PeerFinished,
    Spawn,
    Stop,
    Topic,
)
from rdzv.node.agent.state import Agent, Step
from rdzv.node.agent.work import busy


def waiting(agent: Agent) -> frozenset[int]:
    """Return the local ranks whose processes have left their round, and wait in `rdzv.rounds()` for the next one."""
    return _in_phase(agent, LoopPhase.OUT)


def adapt(decided: Step, now: float) -> Step:
    """Adapt the orders of a rule of membership to workers that outlive their round.

    Membership starts and stops all workers of a node together. Here its `Spawn` leaves out those that wait for the
    round, its `Stop` may be held back until they have left theirs, and its `KillNow` ends that wait.
    """
    agent, orders = decided
    adapted: list[Order] = []
    for order in orders:
        if isinstance(order, Spawn):
            agent, more = _spawn(agent, order.assignment)
        elif isinstance(order, Stop):
            agent, more = _stop(agent, order, now)
        elif isinstance(order, KillNow):
            agent, more = _hurry(agent, now)
        else:
            more = [order]
        adapted += more
    return agent, adapted


def _spawn(agent: Agent, seat: Assignment) -> Step:
    """Return the `Spawn` for `seat`. Workers that wait in `rdzv.rounds()` go on in it as its `survivors`, and only the
    others are started."""
    kept = waiting(agent)
    ranks = range(seat.slots if agent.config.in_process else 0)
    loops = {rank: LoopPhase.OUT if rank in kept else LoopPhase.STARTS for rank in ranks}
    starts = replace(agent.failures.starts, survivors=kept)
    return agent.with_inprocess(loops=loops, holders=frozenset()).with_failures(starts=starts), [Spawn(seat, kept)]


def apply(agent: Agent, fact: LoopChanged | LinkClosed) -> Step:
    """Record a worker's new phase in `rdzv.rounds()`, or forget a worker whose socket has closed. A worker that enters
    a round which is being stopped gets `LeaveRound`."""
    group, before = agent.worker_group, agent.inprocess.loops.get(fact.local_rank)
    if isinstance(fact, LinkClosed):
        if before in (None, LoopPhase.DONE):  # the second one stays, so that no node joins before its process has ended
            return agent, []
        agent = agent.with_inprocess(
            loops={rank: it for rank, it in agent.inprocess.loops.items() if rank != fact.local_rank}
        )
        return _follow(agent, messages.PROCESS_ENDED), []
    is_over = group is not None and group.round_uid == fact.round_uid and group.stop_at is not None
    orders: list[Order] = []
    if fact.phase is LoopPhase.IN and is_over:  # it has just reached its loop
        orders.append(LeaveRound(frozenset({fact.local_rank})))
    if before is not None:  # otherwise it is being stopped
        agent = agent.with_inprocess(loops={**agent.inprocess.loops, fact.local_rank: fact.phase})
    if fact.phase is LoopPhase.OUT and fact.holds_state:
        agent = agent.with_inprocess(holders=agent.inprocess.holders | {fact.local_rank})
    return (_follow(agent, fact.text) if fact.phase is LoopPhase.LEFT else agent), orders


def peer_finished(agent: Agent) -> list[Order]:
    """Return a `PeerFinished` for the workers that are still in their round, after another one has exited with 0. If
    their next collective fails, they must not wait for a new round."""
    others = _in_phase(agent, LoopPhase.IN)
    return [PeerFinished(others)] if others else []


def _stop(agent: Agent, order: Stop, now: float) -> Step:
    """Begin the stop in `order`. If a round follows in which workers may go on, ask those in `rdzv.rounds()` to leave
    this one, and hold the stop back meanwhile. Otherwise stop all workers now."""
    keep = order.next_round and agent.break_kind != RESTART_REQUESTED
    if agent.skips_grace or not (keep or agent.config.never_replaced):
        order = replace(order, grace_s=0.0) if agent.skips_grace else replace(order, after_s=echo_left_s(agent, now))
        return agent.with_inprocess(loops={}), [Dismiss(), order] if agent.inprocess.loops else [order]
    inside = _in_phase(agent, LoopPhase.IN)
    if not inside:
        return _stop_others(agent, order, now)
    due_at = now + min(agent.config.leave_round_s, order.grace_s)
    held = HeldStop(order=order, due_at=due_at, kill_at=now + order.grace_s)
    return agent.with_inprocess(held_stop=held), [LeaveRound(inside)]


def release_stop(agent: Agent, now: float) -> Step:
    """Order the stop that was held back, once all workers have left their round or `--inprocess-timeout` has passed.

    Workers that are still in it are killed, unless they are busy and the job needs their state.
    """
    held = agent.inprocess.held_stop
    if held is None or ((stuck := _in_phase(agent, LoopPhase.IN)) and now < held.due_at):
        return agent, []
    if stuck and _awaits_first_look(agent, held):
        return agent, []
    if stuck and not held.is_final and busy.spares_busy_workers(agent):
        assert agent.worker_group is not None
        waits: list[Order] = [LogLine(Topic.NEWS, messages.waits_for_state(agent.worker_group.busy[0]))]
        return (
            (agent, []) if held.is_overdue else (agent.with_inprocess(held_stop=replace(held, is_overdue=True)), waits)
        )
    given_up = frozenset() if agent.config.never_replaced else stuck
    left_s = max(0.0, held.kill_at - now)
    order = replace(held.order, grace_s=left_s, save_s=min(held.order.save_s, left_s), given_up=given_up)
    agent, orders = _stop_others(agent.with_inprocess(held_stop=None), order, now)
    if not stuck:
        return agent, orders
    if agent.config.never_replaced:
        return _follow(agent, messages.still_in_round(agent.config.leave_round_s)), [GiveUp(stuck), *orders]
    return agent, [LogLine(Topic.NEWS, messages.replaces(sorted(stuck), agent.config.leave_round_s)), *orders]


def _hurry(agent: Agent, now: float) -> Step:
    """Return `KillNow`, and let a stop that is held back wait no longer for workers to leave their round."""
    if agent.inprocess.held_stop is not None:
        agent = agent.with_inprocess(
            held_stop=replace(agent.inprocess.held_stop, due_at=now, kill_at=now, is_final=True)
        )
    return agent, [KillNow()]


def due_at(agent: Agent) -> float | None:
    """Return when a stop that is held back gives up on workers that have not left their round. None: no stop is held
    back, or it waits for a busy worker."""
    held = agent.inprocess.held_stop
    return None if held is None or held.is_overdue or _awaits_first_look(agent, held) else held.due_at


def last_stop(agent: Agent) -> Stop | None:
    """Return the `Stop` with which an exiting launcher ends the workers that wait for a round or were started without
    one. None: there are none."""
    grace_s = 0.0 if agent.skips_grace else agent.config.stop_grace_s
    has_workers = waiting(agent) or agent.inprocess.set_up.uid
    return Stop(round_uid="", signal=int(signal.SIGTERM), grace_s=grace_s) if has_workers else None


def _awaits_first_look(agent: Agent, held: HeldStop) -> bool:
    """Return whether `held` must wait beyond its deadline, because the launcher has not yet checked whether its workers
    are busy. That happens if the launcher itself was paused."""
    group = agent.worker_group
    is_unseen = group is not None and group.watched is not WatchReason.LEAVE
    return is_unseen and not held.is_final and busy.watch(agent) is WatchReason.LEAVE


def _stop_others(agent: Agent, order: Stop, now: float) -> Step:
    kept = waiting(agent)
    order = replace(order, survivors=kept, after_s=echo_left_s(agent, now))
    return agent.with_inprocess(loops=dict.fromkeys(kept, LoopPhase.OUT)), [order]


def _follow(agent: Agent, why: str) -> Agent:
    """Make the node leave the job for the reason `why` if its only worker has joined by `rdzv.join()`, and so cannot be
    replaced. Any other node is unchanged."""
    if not agent.config.never_replaced or agent.leaving is not None:
        return agent
    return replace(agent, leaving=LeaveRequested(signal=0, reason=why))


def _in_phase(agent: Agent, phase: LoopPhase) -> frozenset[int]:
    return frozenset(rank for rank, it in agent.inprocess.loops.items() if it is phase)
