"""What happened to a job, and what it spends its time on (History)."""

from __future__ import annotations

import enum
from collections.abc import Iterable, Iterator

from msgspec import Struct
from msgspec.structs import replace

from rendezvousd.common.model import Outcome
from rendezvousd.common.vitals import CHAOS
from rendezvousd.core.events import (
    CloseRequested,
    Event,
    NodeLost,
    NodeRemoved,
    NodeReported,
    OptionsChanged,
    RestartRequested,
    SaveRequested,
)
from rendezvousd.core.failures import verdicts
from rendezvousd.core.job import Job
from rendezvousd.core.membership import shape
from rendezvousd.core.membership.admit import DAEMON
from rendezvousd.core.membership.cause import Cause, CauseKind
from rendezvousd.core.membership.node import Departure, NodeUid
from rendezvousd.core.rescue import rescue, rescued
from rendezvousd.core.round import Round
from rendezvousd.core.scaling.operator_options import describe
from rendezvousd.core.status.explain import size_of


class JobEventKind(enum.Enum):
    """The kinds of entries in a job's history, such as a node that joins or a round that breaks, as in the protocol."""

    NODE_JOINED = "node joined"
    NODE_LEFT = "node left"
    NODE_LOST = "node lost"
    NODE_REMOVED = "node removed"
    NODE_REFUSED = "node refused"
    ROUND_FORMED = "round formed"
    ROUND_BROKE = "round broke"
    JOB_ENDED = "job ended"
    DAEMON_LEADS = "daemon leads"
    OPERATOR = "operator"
    WENT_BACK = "went back"
    ALERT = "alert"


class JobEvent(Struct, frozen=True, kw_only=True, gc=False):
    """One entry in a job's history, with a line for people. `round` and `restarts_used` are those of the job after
    it."""

    kind: JobEventKind
    text: str  # one line for people
    round: int = 0
    node: str = ""  # name; empty: it is not about one node
    by: str = ""  # who asked for it
    cause: CauseKind | None = None
    restarts_used: int = 0
    outcome: Outcome | None = None  # of an ended job
    silent_s: float = 0.0  # of a lost node: seconds since its last message
    alert: str = ""  # the kind of an alert


class Activity(enum.Enum):
    """What a job spends its time on, as in the protocol's Activity. The state of a job does not show the last four:
    core/status/goodput.py splits them from TRAINING."""

    WAITING = "waiting for nodes"
    FORMING = "forming a round"
    STARTING = "starting workers"
    TRAINING = "training"
    STOPPING = "stopping workers"
    RESCUING = "rescuing"
    OUTAGE = "outage"
    REPEATING = "repeating steps"
    SETTING_UP = "setting up"
    IN_PHASES = "in phases"
    STALLED = "stalled"


def activity(job: Job) -> Activity | None:
    """Return what the job spends its time on now. None: it has ended."""
    if job.ending is not None:
        return None
    if job.recovering is not None:
        return Activity.TRAINING  # the workers of an earlier daemon's round
    if job.retry_at is not None or verdicts.is_probing(job):
        return Activity.OUTAGE
    if job.running is not None and job.running.stop is not None:
        return Activity.STOPPING
    if job.running is not None:
        started = job.counts.training + job.running.done >= len(job.running.seats)
        return Activity.TRAINING if started else Activity.STARTING
    if (plan := rescue.plan_of(job)) is not None and plan.writer and not plan.outcome:
        return Activity.RESCUING
    if job.counts.busy:
        return Activity.STOPPING
    return Activity.WAITING if shape.is_short(job) else Activity.FORMING


def what_happened(before: Job | None, job: Job, events: Iterable[Event]) -> list[JobEvent]:
    """Compare `before` with `job`, which `events` have made of it, and return the new entries for the job's history in
    the order of their effects.

    Rule "History": Each node that comes or goes, each round and its end, and each request of an operator is an event.
    The times of a job's activities add up to its age.
    Why: People must see afterwards what happened, and what it has cost.
    Checked in tests/daemon/unit/engine/test_history.py.
    """
    if before is not None and before.uid != job.uid:
        before = None
    found = [*_requests(events), *_nodes(before, job, events), *_steps(before, job), *_rounds(before, job)]
    number, used = job.watermark.round, job.watermark.restarts_used
    return [replace(it, round=it.round or number, restarts_used=used) for it in found]


def _requests(events: Iterable[Event]) -> Iterator[JobEvent]:
    for event in events:
        match event:
            case RestartRequested() | CloseRequested():
                asked = "a restart" if isinstance(event, RestartRequested) else "the end of the job"
                text = f"{event.by} asked for {asked}" + (f": {event.reason}" if event.reason else "")
            case SaveRequested():
                asked = "a checkpoint and a stop" if event.stops else "a checkpoint"
                text = f"{event.by} asked for {asked}" + (f": {event.reason}" if event.reason else "")
            case OptionsChanged():
                text = describe(event)
            case _:
                continue
        yield JobEvent(kind=JobEventKind.OPERATOR, text=text, by=event.by)


def _nodes(before: Job | None, job: Job, events: Iterable[Event]) -> Iterator[JobEvent]:
    seen: set[NodeUid] = set()
    for event in events:
        uid = event.uid if isinstance(event, NodeReported | NodeLost | NodeRemoved) else None
        if uid is not None and uid not in seen:
            seen.add(uid)
            if (found := _node(before, job, uid, event)) is not None:
                yield found
    if before is not None and before.failures.silence.nodes and not job.failures.silence.nodes:
        yield from _lost_after_silence(before, job, seen)


def _lost_after_silence(before: Job, job: Job, named: set[NodeUid]) -> Iterator[JobEvent]:
    """Yield an entry for the history for each member that was silent in `before` and is lost in `job`, except those in
    `named`, which have one already."""
    lost_at = job.status.losses[-1].at if job.status.losses else 0.0
    for uid, silent in sorted(before.failures.silence.nodes.items()):
        if uid not in job.nodes and uid not in named:
            silent_s = max(lost_at, before.failures.silence.noticed_at) - silent.since_at
            text = f"node {silent.name} is lost: silent for {silent_s:.0f} s"
            yield JobEvent(kind=JobEventKind.NODE_LOST, text=text, node=silent.name, silent_s=silent_s)


def _node(before: Job | None, job: Job, uid: NodeUid, event: Event) -> JobEvent | None:
    """Return the history's entry for what `event` has done to the node `uid`: it has joined, left, was drained, refused
    or lost. None: nothing of that."""
    node, old = job.nodes.get(uid), None if before is None else before.nodes.get(uid)
    name = event.report.name if isinstance(event, NodeReported) else old.name if old is not None else uid
    if (departure := job.gone.get(uid)) is not None:
        return None if before is not None and uid in before.gone else _departed(name, departure)
    if node is not None and old is None:
        text = f"node {name} joins" + (f" from {node.host}" if node.host else "")
        return JobEvent(kind=JobEventKind.NODE_JOINED, text=text, node=name)
    if node is not None and node.drain is not None and old is not None and old.drain is None:
        why = f": {node.drain.reason}" if node.drain.reason else ""
        text = f"node {name} is drained by {node.drain.by}{why}"
        return JobEvent(kind=JobEventKind.OPERATOR, text=text, node=name, by=node.drain.by)
    if node is None and old is not None and isinstance(event, NodeLost):
        text = f"node {name} is lost: {event.why}"
        return JobEvent(kind=JobEventKind.NODE_LOST, text=text, node=name, silent_s=event.silent_s)
    return None


def _departed(name: str, departure: Departure) -> JobEvent:
    why = f": {departure.reason}" if departure.reason else ""
    if departure.by == DAEMON:
        return JobEvent(kind=JobEventKind.NODE_REFUSED, text=f"node {name} is refused{why}", node=name)
    if departure.removed:
        text = f"node {name} is removed by {departure.by}{why}"
        return JobEvent(kind=JobEventKind.NODE_REMOVED, text=text, node=name, by=departure.by)
    return JobEvent(kind=JobEventKind.NODE_LEFT, text=f"node {name} has left{why}", node=name)


def _steps(before: Job | None, job: Job) -> Iterator[JobEvent]:
    if before is not None and before.status.went_back_round != job.status.went_back_round:
        yield JobEvent(kind=JobEventKind.WENT_BACK, text=job.status.went_back, round=job.status.went_back_round)
    known = () if before is None else before.diagnosis.alerts
    for it in job.diagnosis.alerts if job.diagnosis.alerts is not known else ():
        if it not in known:
            yield JobEvent(kind=JobEventKind.ALERT, text=it.text, round=it.round, alert=it.kind)


_OUTCOMES = {
    Outcome.SUCCEEDED: "succeeded",
    Outcome.FAILED: "failed",
    Outcome.CLOSED: "was closed",
    Outcome.DRAINED: "was drained",
}


def _rounds(before: Job | None, job: Job) -> Iterator[JobEvent]:
    old, new = None if before is None else before.round, job.round
    follows = old is not None and new is not None and old.uid != new.uid
    if old is not None and follows and not old.final and job.last_cause is not None:
        yield _broke(job, old, job.last_cause)
    if new is not None and (old is None or follows):
        text = f"round {new.number} formed: {size_of(new)}"
        yield JobEvent(kind=JobEventKind.ROUND_FORMED, text=text, round=new.number)
    if new is not None and new.final and new.cause is not None and (old is None or follows or not old.final):
        yield _broke(job, new, new.cause)
    if job.ending is not None and (before is None or before.ending is None):
        cause = job.ending.cause
        text = f"the job {_OUTCOMES[job.ending.outcome]}" + (f": {cause.text}" if cause is not None else "")
        if job.ending.outcome is Outcome.DRAINED and new is not None and new.cause is None:  # its round has not broken
            text = "; ".join(filter(None, (text, rescued.describe(job, new.number))))
        kind = cause.kind if cause is not None else None
        yield JobEvent(kind=JobEventKind.JOB_ENDED, text=text, cause=kind, outcome=job.ending.outcome)


def _broke(job: Job, round_: Round, cause: Cause) -> JobEvent:
    text = "; ".join(filter(None, (break_heading(round_.number) + cause.text, rescued.describe(job, round_.number))))
    by = CHAOS if cause.by_chaos else ""
    return JobEvent(
        kind=JobEventKind.ROUND_BROKE, text=text, round=round_.number, node=cause.name, cause=cause.kind, by=by
    )


def break_heading(number: int) -> str:
    """Return what stands before the cause in the text of the event ROUND_BROKE."""
    return f"round {number} broke: "
