"""Find the events of a job that people want to know of, by the rules of rendezvousd.common.notices. Pure.

Each launcher follows all events, so it repeats none when it becomes the job's notifier.
"""

from __future__ import annotations

from msgspec import Struct

from rdzv.node.agent.model import Cause, Ended
from rdzv.node.agent.orders import Exit
from rdzv.node.agent.state import Agent
from rendezvousd.common import notices
from rendezvousd.common.notices import END, HookEvent


class NodeEventsSeen(Struct, frozen=True):
    """The events of the job that this launcher has already found, so that `find` returns each only once."""

    known: notices.SeenEvents = notices.SeenEvents()
    outage_round: int | None = None  # the last try of an outage


def find(seen: NodeEventsSeen, agent: Agent, now: float) -> tuple[NodeEventsSeen, list[HookEvent]]:
    """Return the updated `seen`, and the events for `--on-event` that are new in `agent`: those of hosts and alerts,
    and the beginning of an outage."""
    known, events = notices.find(seen.known, agent.hosts, agent.diagnosis.alerts_printed, now)
    outage_round = seen.outage_round
    if agent.hosts.outage and outage_round is None:
        cause = agent.desired_state.cause if agent.desired_state is not None else None
        why = agent.hosts.outage if cause is None else notices.with_exception(cause.text, output_of(agent, cause))
        events.append(notices.of_outage(why))
    if agent.hosts.outage:
        outage_round = agent.remembered.verdict.round
    elif outage_round != agent.remembered.verdict.round and not (
        agent.remembered.verdict.is_try and agent.remembered.verdict.was_free
    ):
        outage_round = None
    return NodeEventsSeen(known, outage_round), events


def of_exit(agent: Agent, end: Exit) -> HookEvent | None:
    """Return the event that reports the job's end to `--on-event`, for a launcher that exits with `end`. None: another
    node is the notifier, or the job goes on without this node.

    A launcher that has never reached a daemon knows of no other one.
    """
    is_notifier = agent.hosts.notifier_uid in ("", agent.config.node_uid)
    has_no_daemon = agent.away is not None or agent.unstored is not None
    has_ended = isinstance(agent.final_status, Ended)
    if is_notifier and (has_ended or has_no_daemon or not agent.hosts.has_others):
        return HookEvent(END, (notices.with_exception(end.text, output_of(agent, end.cause)),), exit_code=end.code)
    return None


def output_of(agent: Agent, cause: Cause | None) -> str:
    """Return the error output of the worker that `cause` names. Empty: it names none. The daemon sends that text only
    once, so this falls back to the node's stored copy."""
    if cause is None or cause.failure is None:
        return ""
    last = agent.preload.learned_imports.last
    return cause.failure.text or (last.text if last is not None and last.pid == cause.failure.pid else "")
