"""Find the events of all jobs that need a person, for the daemon's --on-event (One message)."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from dataclasses import dataclass, field

from rendezvousd.common import notices
from rendezvousd.common.alert_kinds import BAD_NODE
from rendezvousd.common.hosts import Hosts
from rendezvousd.common.notices import BAD_HOST, END, LOST_HOST, HookEvent
from rendezvousd.common.trainings import how_to_continue
from rendezvousd.common.vitals import Alert
from rendezvousd.core.failures import recurring
from rendezvousd.core.job import Job
from rendezvousd.core.membership.cause import CauseKind
from rendezvousd.core.rescue import trainings
from rendezvousd.core.status import notifier
from rendezvousd.core.status.history import JobEventKind
from rendezvousd.engine.actor import Engine
from rendezvousd.engine.history import Recorded

HOLD_S = 600.0  # that the message about a suspect waits, if bad data may explain its failures


@dataclass(slots=True)
class _Known:
    seen: notices.SeenEvents = field(default_factory=notices.SeenEvents)
    outage_began_s: float | None = None  # of the last outage that has had its message
    recorded: list[Recorded] = field(default_factory=list)  # since the last change
    held: HookEvent | None = None  # about such a suspect


class JobNotices:
    """Follows one engine. The history shows what an earlier daemon has already sent."""

    def __init__(self, engine: Engine, put: Callable[[str, HookEvent], None]) -> None:
        """`put` is called with a run id and its event."""
        self._engine = engine
        self._put = put
        self._known: dict[str, _Known] = {}  # by job uid
        engine.history.on_event.append(self._note)
        engine.on_change.append(self._follow)
        engine.on_forget.append(self._forget)

    def _note(self, recorded: Recorded) -> None:
        job_entry = self._engine.job_entries.get(recorded.run_id)
        if job_entry is not None and job_entry.job.uid == recorded.job_uid:
            self._of(job_entry.job, before_seq=recorded.seq).recorded.append(recorded)
        elif recorded.event.kind is JobEventKind.JOB_ENDED:  # a stored job whose nodes have not returned
            self._put(recorded.run_id, HookEvent(END, (recorded.event.text,)))

    def _of(self, job: Job, before_seq: float = math.inf) -> _Known:
        """Return what is known of a job. At first, these are the alerts that an earlier daemon has had."""
        if (known := self._known.get(job.uid)) is None:
            known = self._known[job.uid] = _Known()
            for old in self._engine.history.of(job):
                if old.event.alert and old.seq < before_seq:
                    alert = Alert(old.event.alert, old.event.text, old.event.round)
                    known.seen, _ = notices.find(known.seen, Hosts(), [alert], old.unix_s)
        return known

    def _forget(self, job: Job) -> None:
        self._known.pop(job.uid, None)

    def _follow(self, job: Job) -> None:
        known = self._of(job)
        suspects = (case.verdict.machine for case in job.failures.hosts.cases)
        if known.held is not None and set(known.held.hosts).isdisjoint(suspects):
            known.held = None
        for event in self._find(job, known):
            self._release(job.run_id, known, known.held)  # messages keep their order
            if event.alert == BAD_NODE and job.ending is None and recurring.may_clear(job.failures.streak, event.hosts):
                known.held = event
                asyncio.get_running_loop().call_later(HOLD_S, self._release, job.run_id, known, event)
            else:
                self._put(job.run_id, event)

    def _release(self, run_id: str, known: _Known, event: HookEvent | None) -> None:
        """Send this event if it is still held."""
        if event is not None and event is known.held:
            known.held = None
            self._put(run_id, event)

    def _find(self, job: Job, known: _Known) -> list[HookEvent]:
        happened = [recorded.event for recorded in known.recorded]
        known.recorded.clear()
        if job.ending is not None and not any(event.kind is JobEventKind.JOB_ENDED for event in happened):
            return []  # the end is the last message
        now = self._engine.now()
        hosts = notifier.for_messages(job, now)
        raised = {event.text for event in happened if event.kind is JobEventKind.ALERT}
        alerts = [alert for alert in job.diagnosis.alerts if alert.text in raised]
        known.seen, found = notices.find(known.seen, hosts, alerts, self._engine.history.unix())
        # A verdict that nodes have returned to this daemon has no alert.
        events = [event for event in found if event.kind != BAD_HOST or event.text in raised]
        losses = (event for event in happened if event.kind is JobEventKind.ROUND_BROKE)
        # Without a name, the node has died while no daemon ran.
        events += (
            HookEvent(LOST_HOST, (loss.text,)) for loss in losses if loss.cause is CauseKind.NODE_LOST and not loss.node
        )
        outage = job.failures.streak.outage
        if hosts.outage and outage is not None and outage.began_s != known.outage_began_s:
            known.outage_began_s = outage.began_s
            cause = None if job.round is None else job.round.cause
            output = "" if cause is None or cause.failure is None else cause.failure.text
            events.append(
                notices.of_outage(hosts.outage if cause is None else notices.with_exception(cause.text, output))
            )
        return events + [_end(job, event.text) for event in happened if event.kind is JobEventKind.JOB_ENDED]


def _end(job: Job, text: str) -> HookEvent:
    assert job.ending is not None
    cause = job.ending.cause
    if cause is not None and cause.kind is not CauseKind.WORKER_HUNG and cause.failure is not None:
        text = notices.with_exception(text, cause.failure.text)
    hint = how_to_continue(trainings.rescue_from(job)) if job.ending.exit_code else ""
    return HookEvent(END, (f"{text}. {hint}" if hint else text,), exit_code=job.ending.exit_code)
