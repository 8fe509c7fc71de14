"""Which workers live on from one round to the next (`--recovery=inprocess`). See rdzv.inprocess.

    STARTS ──→ IN ──LeaveRound──→ OUT ──Spawn──→ IN
                └──→ DONE, LEFT

A stop is held back while a worker is IN, for `Config.leave_round_s` at most. Then:

    OUT      is kept, and goes on in the next round. If none follows, it is dismissed
    IN       is killed, unless it is only busy and the job needs its state (rdzv.node.agent.work)
    others   are stopped, and started again
"""

from __future__ import annotations

import signal

from msgspec.structs import replace

from rdzv.node.agent import messages, work
from rdzv.node.agent.agreed_stop import echo_left_s
from rdzv.node.agent.facts import LeaveRequested, LinkClosed, LoopChanged
from rdzv.node.agent.model import Assignment, LoopPhase, Watch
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
from rdzv.node.agent.state import Agent, HeldStop


def waiting(agent: Agent) -> frozenset[int]:
    """Return the local ranks that wait for the next round."""
    return _in_phase(agent, LoopPhase.OUT)


def spawn(agent: Agent, seat: Assignment) -> tuple[Agent, Spawn]:
    """Start the workers of a round, except those that wait for it."""
    kept = waiting(agent)
    ranks = range(seat.slots if agent.config.in_process else 0)
    loops = {rank: LoopPhase.OUT if rank in kept else LoopPhase.STARTS for rank in ranks}
    starts = replace(agent.starts, survivors=kept)
    return replace(agent, loops=loops, holders=frozenset(), starts=starts), Spawn(seat, kept)


def apply(agent: Agent, fact: LoopChanged | LinkClosed) -> tuple[Agent, list[Order]]:
    """Return the agent after a worker's message, or after the end of its socket."""
    group, before = agent.worker_group, agent.loops.get(fact.local_rank)
    if isinstance(fact, LinkClosed):
        if before in (None, LoopPhase.DONE):  # the second one stays, so that no node joins before its process has ended
            return agent, []
        agent = replace(agent, loops={rank: it for rank, it in agent.loops.items() if rank != fact.local_rank})
        return _follow(agent, messages.PROCESS_ENDED), []
    is_over = group is not None and group.round_uid == fact.round_uid and group.stop_at is not None
    orders: list[Order] = []
    if fact.phase is LoopPhase.IN and is_over:  # it has just reached its loop
        orders.append(LeaveRound(frozenset({fact.local_rank})))
    if before is not None:  # otherwise it is being stopped
        agent = replace(agent, loops={**agent.loops, fact.local_rank: fact.phase})
    if fact.phase is LoopPhase.OUT and fact.holds_state:
        agent = replace(agent, holders=agent.holders | {fact.local_rank})
    return (_follow(agent, fact.text) if fact.phase is LoopPhase.LEFT else agent), orders


def peer_finished(agent: Agent) -> list[Order]:
    """Return the orders after a worker has succeeded. The others must not wait for a break if a collective fails."""
    others = _in_phase(agent, LoopPhase.IN)
    return [PeerFinished(others)] if others else []


def stop(agent: Agent, order: Stop, now: float, *, keep: bool) -> tuple[Agent, list[Order]]:
    """Begin to stop a round. `keep`: workers may go on in the next one."""
    if agent.skips_grace or not (keep or agent.config.never_replaced):
        order = replace(order, grace_s=0.0) if agent.skips_grace else replace(order, after_s=echo_left_s(agent, now))
        return replace(agent, loops={}), [Dismiss(), order] if agent.loops else [order]
    inside = _in_phase(agent, LoopPhase.IN)
    if not inside:
        return _stop_others(agent, order, now)
    due_at = now + min(agent.config.leave_round_s, order.grace_s)
    held = HeldStop(order=order, due_at=due_at, kill_at=now + order.grace_s)
    return replace(agent, held_stop=held), [LeaveRound(inside)]


def release_stop(agent: Agent, now: float) -> tuple[Agent, list[Order]]:
    """Order the stop that was held back, once all workers have left the round or their time is over."""
    held = agent.held_stop
    if held is None or ((stuck := _in_phase(agent, LoopPhase.IN)) and now < held.due_at):
        return agent, []
    if stuck and _awaits_first_look(agent, held):
        return agent, []
    if stuck and not held.is_final and work.spares_busy_workers(agent):
        assert agent.worker_group is not None
        waits: list[Order] = [LogLine(Topic.NEWS, messages.waits_for_state(agent.worker_group.busy[0]))]
        return (agent, []) if held.is_overdue else (replace(agent, held_stop=replace(held, is_overdue=True)), waits)
    given_up = frozenset() if agent.config.never_replaced else stuck
    left_s = max(0.0, held.kill_at - now)
    order = replace(held.order, grace_s=left_s, save_s=min(held.order.save_s, left_s), given_up=given_up)
    agent, orders = _stop_others(replace(agent, held_stop=None), order, now)
    if not stuck:
        return agent, orders
    if agent.config.never_replaced:
        return _follow(agent, messages.still_in_round(agent.config.leave_round_s)), [GiveUp(stuck), *orders]
    return agent, [LogLine(Topic.NEWS, messages.replaces(sorted(stuck), agent.config.leave_round_s)), *orders]


def hurry(agent: Agent, now: float) -> tuple[Agent, list[Order]]:
    """End the grace of the present stop."""
    if agent.held_stop is not None:
        agent = replace(agent, held_stop=replace(agent.held_stop, due_at=now, kill_at=now, is_final=True))
    return agent, [KillNow()]


def due_at(agent: Agent) -> float | None:
    """Return when workers must have left their round. None: no stop waits for them."""
    held = agent.held_stop
    return None if held is None or held.is_overdue or _awaits_first_look(agent, held) else held.due_at


def last_stop(agent: Agent) -> Stop | None:
    """Return how a launcher that exits ends the workers that wait for a round. None: there are none."""
    grace_s = 0.0 if agent.skips_grace else agent.config.stop_grace_s
    has_workers = waiting(agent) or agent.set_up.uid
    return Stop(round_uid="", signal=int(signal.SIGTERM), grace_s=grace_s) if has_workers else None


def _awaits_first_look(agent: Agent, held: HeldStop) -> bool:
    """A launcher that was paused may reach the deadline before it has seen whether its workers are busy."""
    group = agent.worker_group
    is_unseen = group is not None and group.watched is not Watch.LEAVE
    return is_unseen and not held.is_final and work.watch(agent) is Watch.LEAVE


def _stop_others(agent: Agent, order: Stop, now: float) -> tuple[Agent, list[Order]]:
    kept = waiting(agent)
    order = replace(order, survivors=kept, after_s=echo_left_s(agent, now))
    return replace(agent, loops=dict.fromkeys(kept, LoopPhase.OUT)), [order]


def _follow(agent: Agent, why: str) -> Agent:
    """Leave the job after the loss of a worker that cannot be replaced."""
    if not agent.config.never_replaced or agent.leaving is not None:
        return agent
    return replace(agent, leaving=LeaveRequested(signal=0, reason=why))


def _in_phase(agent: Agent, phase: LoopPhase) -> frozenset[int]:
    return frozenset(rank for rank, it in agent.loops.items() if it is phase)
