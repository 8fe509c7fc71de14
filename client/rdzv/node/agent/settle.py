"""The rules that `step` applies after each fact, in seven phases, and when they next need the clock.

Each rule is a function (agent, now) → (agent, orders), and does nothing unless its condition holds.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

from rdzv.node.agent import rounds
from rdzv.node.agent.console import causes
from rdzv.node.agent.diagnosis import hangs, vitals
from rdzv.node.agent.failures import backoff, bad_host, first_failure, gate, peers
from rdzv.node.agent.inprocess import late_seats, survivors
from rdzv.node.agent.membership import drains, exits, leaving, offers, signs
from rdzv.node.agent.model import Ended
from rdzv.node.agent.orders import Order
from rdzv.node.agent.preload import fall_back, warm_up
from rdzv.node.agent.rescue import last_step, sigterm
from rdzv.node.agent.state import Agent, Step
from rdzv.node.agent.work import busy, checkpoints, going_back

Rule: TypeAlias = Callable[[Agent, float], Step]

# First, because a node that leaves or drains stops its workers, takes no seat and makes no offer.
_DEADLINES: tuple[Rule, ...] = (
    leaving.give_up_daemon,
    leaving.give_up_waiting,
    leaving.give_up_barrier,
    drains.adopt_drain,
    drains.open_gate,
    drains.give_up,
    sigterm.check_stop,
)
# Before the stop, because these can fail the round or end a pause, and begin the waits that delay a stop. Their lines
# also explain the stop, so they precede its own.
_FOLLOW_WORKERS: tuple[Rule, ...] = (
    rounds.start_held_workers,
    first_failure.note,
    causes.name_failure,
    busy.follow,
    going_back.print_loss,
    vitals.follow,
    signs.follow,
    checkpoints.follow,
)
# Before a new seat, which needs a node without processes. A group that has started none terminates here at once.
_STOP_OLD_ROUND: tuple[Rule, ...] = (
    rounds.stop_workers,
    last_step.follow,
    survivors.release_stop,
    offers.drop_hosted,
)
# The fall-backs come first: they read the cause of the old round, and change how the new workers start.
_START_NEW_ROUND: tuple[Rule, ...] = (
    fall_back.without_learned_imports,
    fall_back.without_taken_files,
    late_seats.follow,
    rounds.take_seat,
    rounds.check_script,
)
# After the seat, because the reply that brings it may already ask for evidence or for an agreed stop.
_ANSWER_DAEMON: tuple[Rule, ...] = (
    hangs.collect_evidence,
    rounds.take_part_in_stop,
)
# Only now is it known whether the node is free. All that can hold back its offer comes before `keep_offer`.
_OFFER: tuple[Rule, ...] = (
    warm_up.follow,
    bad_host.follow,
    gate.check,
    backoff.expire,
    rounds.keep_offer,
    peers.check,
)
# Last, because any phase above can make the node leave, and no order may follow an Exit.
_EXIT: tuple[Rule, ...] = (rounds.end,)

_PHASES = (_DEADLINES, _FOLLOW_WORKERS, _STOP_OLD_ROUND, _START_NEW_ROUND, _ANSWER_DAEMON, _OFFER, _EXIT)


def settle(agent: Agent, now: float) -> Step:
    """Apply each rule of each phase once, in order, and return the new state with the orders of all of them."""
    orders: list[Order] = []
    for phase in _PHASES:
        for rule in phase:
            agent, more = rule(agent, now)
            orders.extend(more)
    return agent, orders


def wakes_at(agent: Agent) -> float | None:
    """Return the earliest deadline of any rule, at which the launcher must apply `TimePassed`. None: no rule waits for
    a time."""
    limits = (
        leaving.daemon_given_up_at(agent),
        drains.gate_opens_at(agent),
        drains.given_up_at(agent),
        sigterm.stop_checked_at(agent),
        survivors.due_at(agent),
        None if agent.rescue.goes_on else first_failure.due_at(agent),
        last_step.due_at(agent),
        gate.due_at(agent),
        leaving.barrier_until(agent),
        busy.phases_due_at(agent),
        signs.due_at(agent),
    )
    instants = [at for at in limits if at is not None]
    if not agent.no_processes:
        return min(instants, default=None)
    if (spare_until := leaving.spare_until(agent)) is not None:
        instants.append(spare_until)
    if agent.trouble is not None and agent.offer is None:
        instants.append(agent.trouble.retry_at)
    if agent.failures.pause_until and not agent.leaving_for_good:
        instants.append(agent.failures.pause_until)
    if isinstance(agent.final_status, Ended):
        instants.append(agent.final_status_at + agent.lease_s)
    elif (alone := exits.gives_up_at(agent)) is not None:
        instants.append(alone)
    return min(instants, default=None)
