"""The messages of `--on-event`: which events need a person, and what the command gets. Pure.

Launchers and the daemon both use these rules.
"""

from __future__ import annotations

import json
import re
from collections.abc import Hashable, Iterator, Sequence

from msgspec import Struct
from msgspec.structs import replace

from rendezvousd.common.alert_kinds import BAD_NODE, KINDS, SILENCE
from rendezvousd.common.hosts import Hosts
from rendezvousd.common.redaction import without_secrets
from rendezvousd.common.text import cut, first_few, headline, one_line
from rendezvousd.common.vitals import Alert

# Kinds of an Event, as its command gets them.
BAD_HOST = "bad-host"
LOST_HOST = "lost-host"
ALERT = "alert"
OUTAGE = "outage"
END = "end"

LIMIT_S = 30.0  # for one run of the command
OUTAGE_S = 60.0  # a shorter outage needs no person
REPEAT_S = 3600.0  # an alert that returns within this time is the same one
BURST = 5  # events that are sent at once
SPACING_S = 60.0  # between further ones
TEXTS_KEPT = 3  # of the events that one message sums up
HOSTS_KEPT = 64
CAUSES_KEPT = 64
TEXT_BYTES = 1800
# A chat takes these for mentions and links, and the text may quote a worker's output.
_MARKUP = re.compile(r"<(?=[!@#]|\w+:)|@(?=(?:all|channel|everyone|here)\b)")
_ZERO_WIDTH_SPACE = "\u200b"
_NUMBER = re.compile(r"(?<![\w.-])\d+(?:[.,]\d+)?(?![\w.-]*\w)")  # not in a name or an address


class HookEvent(Struct, frozen=True):
    kind: str
    texts: tuple[str, ...]
    hosts: tuple[str, ...] = ()
    count: int = 1
    exit_code: int | None = None
    alert: str = ""  # the kind of an alert

    @property
    def text(self) -> str:
        return "; ".join(first_few(list(self.texts), "like these", total=self.count))


class SeenEvents(Struct, frozen=True):
    """The events of one job that are known."""

    keys: frozenset[Hashable] = frozenset()
    silent: tuple[str, ...] = ()  # machines
    causes: tuple[tuple[Hashable, float], ...] = ()  # of recent alerts, each with the instant of its message


def find(seen: SeenEvents, hosts: Hosts, alerts: Sequence[Alert], now: float) -> tuple[SeenEvents, list[HookEvent]]:
    """Return the events about hosts and alerts that are new.

    Rule "One message": A host that falls silent and is then lost is one message. So are alerts within an hour that
    differ only in their numbers. The end of a trouble, and an outage of under a minute, are none.
    Why: People stop reading a channel whose messages need no action.
    Checked in tests/daemon/unit/test_notices.py.
    """
    present = dict(_present(hosts, alerts))
    causes = {cause: at for cause, at in seen.causes if now < at + REPEAT_S}
    events = []
    if silent := tuple(host for host in hosts.silent if host not in seen.silent):
        texts = [alert.text for alert in alerts if alert.kind == SILENCE and alert not in seen.keys]
        events.append(HookEvent(LOST_HOST, (texts[-1] if texts else f"host {', '.join(silent)} is silent",), silent))
    for key, event in present.items():
        if key in seen.keys or (event.kind == LOST_HOST and event.hosts[0] in seen.silent):
            continue
        if event.alert == BAD_NODE and any(lost.machine in event.hosts for lost in hosts.lost):
            continue  # its loss has made the host a suspect
        if event.kind == ALERT:
            cause = event.alert, event.hosts or _NUMBER.sub("", event.text)
            if cause in causes:
                continue
            causes[cause] = now
        events.append(event)
    return SeenEvents(frozenset([*present, *alerts]), hosts.silent, tuple(causes.items())[-CAUSES_KEPT:]), events


def _present(hosts: Hosts, alerts: Sequence[Alert]) -> Iterator[tuple[Hashable, HookEvent]]:
    for lost in hosts.lost:
        yield lost, HookEvent(LOST_HOST, (lost.text,), (lost.machine,))
    for alert in alerts:
        suspects = tuple(host.machine for host in hosts.bad if host.text == alert.text and not host.is_confirmed)
        if suspects or alert.kind not in KINDS or KINDS[alert.kind].notifies:
            yield alert, HookEvent(ALERT, (alert.text,), suspects, alert=alert.kind)
    for host in hosts.bad:
        if host.is_confirmed:
            yield (host.machine, host.evidence), HookEvent(BAD_HOST, (host.text,), (host.machine,))


def with_exception(text: str, output: str) -> str:
    """Return a line with the exception in a worker's last output."""
    return text if not output or headline(output) in text else f"{text}: {headline(output)}"


def of_outage(why: str) -> HookEvent:
    return HookEvent(OUTAGE, (f"waits out an outage: {why}",))


class Queue(Struct, frozen=True):
    """The events of one job that wait for their command, in the order in which they began."""

    waiting: tuple[HookEvent, ...] = ()
    spent_until: float = 0.0  # each event that was sent has added SPACING_S

    def put(self, event: HookEvent) -> Queue:
        """Add an event to the one of its kind that waits. A command may act on a bad host, so each has its own."""
        for at, old in reversed(list(enumerate(self.waiting))):
            if old.kind == END:  # the earlier ones are of another job with this id
                break
            if (old.kind, old.alert) == (event.kind, event.alert) and (
                old.kind != BAD_HOST or old.hosts == event.hosts
            ):
                texts = (*old.texts, *event.texts)[:TEXTS_KEPT]
                hosts = tuple(dict.fromkeys((*old.hosts, *event.hosts)))[:HOSTS_KEPT]
                summed = replace(old, texts=texts, hosts=hosts, count=old.count + event.count)
                return replace(self, waiting=(*self.waiting[:at], summed, *self.waiting[at + 1 :]))
        return replace(self, waiting=(*self.waiting, event))

    def due_at(self) -> float | None:
        """Return when the next event may be sent. None: there is none. A bad host and an end do not wait, so neither do
        the events before them."""
        if not self.waiting:
            return None
        is_urgent = any(event.kind in (BAD_HOST, END) for event in self.waiting)
        return 0.0 if is_urgent else self.spent_until - (BURST - 1) * SPACING_S

    def take(self, now: float) -> tuple[Queue, HookEvent]:
        spent_until = min(max(self.spent_until, now) + SPACING_S, now + BURST * SPACING_S)
        return Queue(self.waiting[1:], spent_until), self.waiting[0]


def message(event: HookEvent, run_id: str, secrets: Sequence[str] = ()) -> tuple[dict[str, str], bytes]:
    """Return the variables and the standard input of the command."""
    text = f"{run_id}: {without_secrets(event.text, secrets)}"
    text = cut(one_line(text.replace("\n", " ")), TEXT_BYTES).replace("\n", " ")
    fields = {
        "kind": event.kind,
        "alert": one_line(event.alert),
        "job": one_line(run_id),
        "host": one_line(",".join(event.hosts)),
        "count": event.count,
        "exit_code": event.exit_code,
        "text": text,
    }
    variables = {
        f"RENDEZVOUSD_EVENT_{name.upper()}": "" if value is None else str(value) for name, value in fields.items()
    }
    fields["text"] = _MARKUP.sub(rf"\g<0>{_ZERO_WIDTH_SPACE}", text)
    return variables, json.dumps(fields).encode() + b"\n"
