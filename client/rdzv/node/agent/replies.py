"""Apply a reply of the daemon, or its absence, to membership and to the other folders."""

from __future__ import annotations

from rdzv.node.agent.console import causes, news, waits
from rdzv.node.agent.facts import DaemonAway
from rdzv.node.agent.membership import contact, kept_store, left_out, services
from rdzv.node.agent.model import DesiredState, Ended, Removed, Waiting
from rdzv.node.agent.persistence import copies
from rdzv.node.agent.rescue import last_step
from rdzv.node.agent.state import Agent, Step


def received(agent: Agent, desired: DesiredState, now: float) -> Step:
    """Apply a reply: note that the daemon answers, merge the job's state, adopt the desired state, and print what is
    new. A reply that is older than the last one only counts as an answer."""
    old, orders = agent.desired_state, news.of_reply(agent, desired)
    agent, drops = contact.answered(agent, desired, now)
    orders += drops
    if contact.is_stale(agent, desired):
        return agent, orders
    agent, warnings = copies.received(agent, desired)
    agent = agent.with_printed(stands_by=waits.stands_by(agent, desired))
    agent = contact.adopt(agent, desired, now, extends_broken_round=last_step.keeps_lease(agent, desired))
    agent, lines = _lines(agent, desired, old, now)
    return agent, [*orders, *warnings, *lines]


def _lines(agent: Agent, desired: DesiredState, old: DesiredState | None, now: float) -> Step:
    """Print why the last round broke, and what the node waits for in its new status. `old`: the reply before."""
    status = desired.status
    if isinstance(status, Ended | Removed):
        line = waits.for_workers(agent, now) if contact.accepts_end(agent, status) else None
        return agent, [] if line is None else [line]
    if isinstance(status, Waiting):
        agent, lines = causes.while_waiting(agent, desired, old)
        return agent, [*lines, waits.for_seat(agent, status, desired, now)]
    agent, lines = causes.with_seat(agent, desired)
    return agent, [*lines, *services.wait_line(agent)]


def missed(agent: Agent, fact: DaemonAway, now: float) -> Step:
    """Apply a failed attempt to reach the daemon, and print what the node does meanwhile. If the arbiter shows a later
    round, the node ends its own round instead."""
    if fact.later_round:
        return left_out.note(agent, fact.later_round)
    store_until = kept_store.waits_until(agent)
    return news.of_absence(contact.lost(agent, fact.text, now), store_until, now)
