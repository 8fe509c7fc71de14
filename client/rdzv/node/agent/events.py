"""Find the events of a job that people want to know of, and sum up a storm of them. Pure.

Each launcher follows all events, so it repeats none when it becomes the job's notifier.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator

from msgspec import Struct
from msgspec.structs import replace

from rdzv.node.agent.model import Cause, Ended
from rdzv.node.agent.orders import Exit
from rdzv.node.agent.state import Agent
from rendezvousd.common.hosts import IS_BAD
from rendezvousd.common.text import first_few, headline
from rendezvousd.common.vitals import BAD_NODE, SILENCE, SILENCE_OVER, STALL_OVER

# Kinds of an Event, as its command gets them.
BAD_HOST = "bad-host"
LOST_HOST = "lost-host"
ALERT = "alert"
OUTAGE = "outage"
END = "end"

BURST = 5  # events that are sent at once
SPACING_S = 60.0  # between further ones
TEXTS_KEPT = 3  # of the events that one message sums up
HOSTS_KEPT = 64


class Event(Struct, frozen=True):
    kind: str
    texts: tuple[str, ...]
    hosts: tuple[str, ...] = ()
    count: int = 1
    exit_code: int | None = None

    @property
    def text(self) -> str:
        return "; ".join(first_few(list(self.texts), "like these", total=self.count))


class Seen(Struct, frozen=True):
    """The events that a launcher knows."""

    keys: frozenset[Hashable] = frozenset()
    outage_round: int | None = None  # the last try of an outage
    silent: tuple[str, ...] = ()  # machines


def find(seen: Seen, agent: Agent) -> tuple[Seen, list[Event]]:
    """Return the events that are new in this state of the agent."""
    present = dict(_present(agent))
    events = [event for key, event in present.items() if key not in seen.keys]
    events = _with_silent_hosts(events, agent, [host for host in agent.hosts.silent if host not in seen.silent])
    outage_round = seen.outage_round
    if agent.hosts.outage and outage_round is None:
        cause = agent.desired_state.cause if agent.desired_state is not None else None
        why = agent.hosts.outage if cause is None else cause.text + _exception(agent, cause)
        events.append(Event(OUTAGE, (f"waits out an outage: {why}",)))
    if agent.hosts.outage:
        outage_round = agent.verdict.round
    elif outage_round != agent.verdict.round and not (agent.verdict.is_try and agent.verdict.was_free):
        outage_round = None
    return Seen(frozenset(present), outage_round, agent.hosts.silent), events


def _with_silent_hosts(events: list[Event], agent: Agent, hosts: list[str]) -> list[Event]:
    """Name these hosts in the event of their alert. One that falls silent later gets its own."""
    if not hosts:
        return events
    texts = {alert.text for alert in agent.alerts_printed if alert.kind == SILENCE}
    if any(event.text in texts for event in events):
        return [replace(event, hosts=tuple(hosts)) if event.text in texts else event for event in events]
    return [*events, *(Event(ALERT, (f"host {host} is silent",), (host,)) for host in hosts)]


def _present(agent: Agent) -> Iterator[tuple[Hashable, Event]]:
    for host in agent.hosts.bad:
        if host.is_confirmed:
            yield (host.machine, host.evidence), Event(BAD_HOST, (host.text,), (host.machine,))
    for lost in agent.hosts.lost:
        yield lost, Event(LOST_HOST, (lost.text,), (lost.machine,))
    for alert in agent.alerts_printed:
        if alert.kind in (SILENCE_OVER, STALL_OVER):
            continue  # it needs no person
        if alert.kind != BAD_NODE or IS_BAD not in alert.text:  # that one has its own kind
            suspects = tuple(host.machine for host in agent.hosts.bad if host.text == alert.text)
            yield alert, Event(ALERT, (alert.text,), suspects)


def of_exit(agent: Agent, end: Exit) -> Event | None:
    """Return the last event of this launcher. None: another one reports the end, or the job goes on.

    A launcher that has never reached a daemon knows of no other one.
    """
    is_notifier = agent.hosts.notifier_uid in ("", agent.config.node_uid)
    has_no_daemon = agent.away is not None or agent.unstored is not None
    has_ended = isinstance(agent.final_status, Ended)
    if is_notifier and (has_ended or has_no_daemon or not agent.hosts.has_others):
        return Event(END, (end.text + _exception(agent, end.cause),), exit_code=end.code)
    return None


def _exception(agent: Agent, cause: Cause | None) -> str:
    """Return the exception of a root cause as the end of a line. The daemon sends its text only once."""
    if cause is None or cause.failure is None:
        return ""
    last = agent.learned_imports.last
    text = cause.failure.text or (last.text if last is not None and last.pid == cause.failure.pid else "")
    return f": {headline(text)}" if text else ""


class Queue(Struct, frozen=True):
    """The events that wait for their command."""

    waiting: tuple[Event, ...] = ()
    spent_until: float = 0.0  # each event that was sent has added SPACING_S

    def put(self, event: Event) -> Queue:
        """Add an event to the one of its kind that waits. A command may act on a bad host, so each has its own."""
        for at, old in enumerate(self.waiting):
            if old.kind == event.kind and (event.kind != BAD_HOST or old.hosts == event.hosts):
                texts = (*old.texts, *event.texts)[:TEXTS_KEPT]
                hosts = tuple(dict.fromkeys((*old.hosts, *event.hosts)))[:HOSTS_KEPT]
                summed = replace(old, texts=texts, hosts=hosts, count=old.count + event.count)
                return replace(self, waiting=(*self.waiting[:at], summed, *self.waiting[at + 1 :]))
        return replace(self, waiting=tuple(sorted((*self.waiting, event), key=lambda other: other.kind != BAD_HOST)))

    def due_at(self) -> float | None:
        """Return when the next event may be sent. None: there is none."""
        if not self.waiting:
            return None
        return 0.0 if self.waiting[0].kind == BAD_HOST else self.spent_until - (BURST - 1) * SPACING_S

    def take(self, now: float) -> tuple[Queue, Event]:
        spent_until = min(max(self.spent_until, now) + SPACING_S, now + BURST * SPACING_S)
        return Queue(self.waiting[1:], spent_until), self.waiting[0]
