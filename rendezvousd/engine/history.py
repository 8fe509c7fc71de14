"""The recorded events of all jobs, and the time that each job has spent on what.

A fault here never affects a job: history is only shown to people and tools.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from msgspec import Struct
from msgspec.structs import replace

from rendezvousd.common.model import JobUid, Resumed, Tally
from rendezvousd.core.events import Event, NodeReported
from rendezvousd.core.job import Job
from rendezvousd.core.persistence.findings import Findings, findings_of, with_findings
from rendezvousd.core.status import goodput
from rendezvousd.core.status.avoidable import Costs
from rendezvousd.core.status.goodput import Doing, Spent, TimeCorrections
from rendezvousd.core.status.history import Activity, JobEvent, JobEventKind, activity, what_happened
from rendezvousd.engine.timeline import Timeline

EVENTS_MAX = 1000  # of one job
BYTES_MAX = 10 << 20  # of all jobs, about
EVENT_BYTES = 200  # of an event without its texts
# Recorded events that a reader may be behind. A slower one is disconnected, and can resume.
BEHIND_MAX = 2 * EVENTS_MAX
LASTING = (JobEventKind.ROUND_FORMED, JobEventKind.ROUND_BROKE, JobEventKind.JOB_ENDED)

IN_ROUND = (Activity.STARTING, Activity.TRAINING)
STEPS_MAX = 100  # activities that are kept of one recovery


class Recorded(Struct, frozen=True, gc=False):
    """An event with its place in the history of its job."""

    run_id: str
    job_uid: JobUid
    seq: int  # grows with each event of the job
    unix_s: float
    event: JobEvent
    users: tuple[int, ...] = ()  # of the job at that time

    @property
    def size(self) -> int:
        event = self.event
        return EVENT_BYTES + len(event.text) + len(event.node) + len(event.by)


@dataclass(frozen=True, slots=True)
class Downtime:
    """What happened between the break of a round and the moment when all workers of a later round run. Instants are
    seconds of Unix time."""

    run_id: str
    round: int  # that runs now
    broke_at: float
    trains_at: float
    activities: tuple[tuple[Activity, float, float], ...]  # with their begin and end
    events: tuple[Recorded, ...]

    @property
    def seconds(self) -> float:
        return self.trains_at - self.broke_at


class LastWords(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a job's launchers leave at the daemon, because they end with the job."""

    lines: bytes = b""  # a GetLogsReply with the workers that have failed last
    report: str = ""  # as in JobView


@dataclass(slots=True)
class JobHistory:
    """The history of one job. Instants are seconds of a monotonic clock."""

    job_uid: JobUid
    events: deque[Recorded] = field(default_factory=deque)
    seq: int = 0
    spent: Spent = field(default_factory=dict)  # by the state of the job, without the current activity
    current: Doing | None = None
    since: float = 0.0  # of `current`
    activity_at: float = 0.0  # when the current activity began; its cause may have changed since then
    broke_at: float | None = None  # when the last round broke; None: a round runs
    broke_seq: int = 0  # the last event before it broke
    # the activities since the workers of all members ran, with their begin and end
    since_training: deque[tuple[Activity, float, float]] = field(default_factory=lambda: deque(maxlen=STEPS_MAX))
    corrections: TimeCorrections = field(default_factory=TimeCorrections)
    timeline: Timeline = field(default_factory=Timeline)
    findings: Findings = field(default_factory=Findings)
    last_words: LastWords = field(default_factory=LastWords)
    token: str = ""  # the name of that of the job's first node; empty: the daemon requires none

    def time_spent(self, now: float) -> Spent:
        """Return what the time of the job was spent on, up to now."""
        return goodput.time_spent(self.corrections, self.by_state(now))

    def by_state(self, now: float) -> Spent:
        """Return the same, as far as the state of the job shows it."""
        found = dict(self.spent)
        if self.current is not None:
            found[self.current] = found.get(self.current, 0.0) + now - self.since
        return found

    def turn_to(self, current: Doing | None, now: float) -> None:
        """Begin an activity."""
        self.spent = self.by_state(now)
        if self.current is None or current is None or self.current[0] is not current[0]:
            self._end_activity(now)
            self.activity_at = now
        if current is not None and current[0] is Activity.TRAINING:
            self.broke_at = None
        elif self.broke_at is None and self.current is not None and self.current[0] in IN_ROUND:
            self.broke_at = now if current is None or current[0] not in IN_ROUND else None
            self.broke_seq = self.seq
        self.current, self.since = current, now

    def recovery(self, broke_at: float, now: float, unix_s: float) -> Downtime:
        """Return what happened since the last round broke. `unix_s`: the Unix time now."""
        ahead_s = unix_s - now
        return Downtime(
            run_id=self.events[-1].run_id if self.events else "",
            round=self.events[-1].event.round if self.events else 0,
            broke_at=broke_at + ahead_s,
            trains_at=unix_s,
            activities=tuple(
                (activity, begin + ahead_s, end + ahead_s)
                for activity, begin, end in self.since_training
                if end > broke_at
            ),
            events=tuple(it for it in self.events if it.seq > self.broke_seq),
        )

    def _end_activity(self, now: float) -> None:
        if self.current is not None and self.current[0] is Activity.TRAINING:
            self.since_training.clear()
        elif self.current is not None:
            self.since_training.append((self.current[0], self.activity_at, now))


class History:
    """The histories of all jobs that the daemon serves, by run id."""

    def __init__(self, now: Callable[[], float] = time.monotonic, unix: Callable[[], float] = time.time) -> None:
        self.now, self.unix = now, unix
        self._jobs: dict[str, JobHistory] = {}
        self._bytes = 0
        self._readers: set[Reader] = set()
        self._spent: Spent = {}  # of forgotten jobs, less what earlier daemons have recorded
        # For metrics and traces. They are called with each event, with each activity that has ended and its seconds,
        # and when a job trains again after a break.
        self.on_event: list[Callable[[Recorded], None]] = []
        self.on_activity: list[Callable[[Activity, float], None]] = []
        self.on_recovered: list[Callable[[Downtime], None]] = []

    def record(self, before: Job | None, job: Job, events: Sequence[Event], unix_s: float = 0.0) -> list[JobEvent]:
        """Record what these events have changed, and return it. `unix_s`: when that was; 0: now."""
        found = what_happened(before, job, events)
        history = self._of(job)
        unix_s = unix_s or self.unix()
        if found and not job.timed:  # a job that is learned from its nodes again repeats its past
            known = {_identity(old.event) for old in history.events} - {None}
            found = [event for event in found if _identity(event) not in known]
        history.findings = findings_of(job)
        tokens = (event.report.token for event in events if isinstance(event, NodeReported) and event.uid in job.nodes)
        history.token = history.token or next(tokens, "")
        history.timeline.follow(job, unix_s)
        cause = job.last_cause if job.running is not None or job.round is None else job.round.cause
        doing = activity(job)
        self._turn(history, None if doing is None else (doing, None if cause is None else cause.kind))
        history.corrections = goodput.follow(history.corrections, job, history.by_state(self.now()))
        for event in found:
            self._add(job, history, event, unix_s)
        return found

    def progress(self, run_id: str, step: int | None, tally: Tally | None, counted_steps: int = 0) -> None:
        """Note the step that the workers of a node have finished, or how many they have counted, and their tally."""
        if (history := self._jobs.get(run_id)) is None:
            return
        age_s = sum(history.by_state(self.now()).values())
        if step is not None:
            history.timeline.add_step(step, self.unix())
        elif counted_steps and not history.corrections.is_measured:  # a count does not fit among numbered steps
            history.timeline.add_step(counted_steps, self.unix())
        if tally is not None:
            history.corrections = goodput.add_tally(history.corrections, tally, age_s)
        elif step is not None:
            history.corrections = goodput.add_step(history.corrections, step, age_s)

    def started(self, run_id: str, number: int, phases_ms: dict[str, int], resumed: Resumed) -> None:
        """Note how long the phases of a round's start took on one node, and where its workers have resumed."""
        if (history := self._jobs.get(run_id)) is not None:
            history.timeline.add_start(number, phases_ms)
            history.timeline.add_resume(number, resumed)

    def timeline(self, job: Job) -> Timeline:
        """Return the steps and the rounds of a job."""
        return self._known(job).timeline

    def token(self, job: Job) -> str:
        """Return the name of the token with which a job has begun. Empty: it has had none."""
        return self._known(job).token

    def recall(self, job: Job) -> Job:
        """Return a stored job with what only its history has."""
        history = self._jobs.get(job.run_id)
        if history is None or history.job_uid != job.uid:
            return job
        job = with_findings(job, history.findings)
        return replace(job, status=replace(job.status, age_s=sum(history.time_spent(self.now()).values())))

    def findings(self, job: Job) -> Findings:
        return self._known(job).findings

    def last_words(self, job: Job) -> LastWords:
        return self._known(job).last_words

    def add_last_words(self, job: Job, **changes: object) -> None:
        history = self._known(job)
        history.last_words = replace(history.last_words, **changes)

    def ended_unix_s(self, job: Job) -> float:
        """Return when a job has ended. If that is unknown, return when it was last seen."""
        if job.ending is not None and job.ending.unix_s:
            return job.ending.unix_s
        history = self._known(job)
        seen = [old.unix_s for old in history.events if old.event.kind is not JobEventKind.DAEMON_LEADS]
        return max([*seen, *(unix_s for unix_s, _, _ in history.timeline.points[-1:])], default=self.unix())

    def takes_over(self, job: Job, text: str) -> None:
        """Record that this daemon serves a job that another one has served."""
        self.add(job, JobEvent(kind=JobEventKind.DAEMON_LEADS, text=text))
        self._of(job).timeline.follow(job, self.unix())

    def add(self, job: Job, event: JobEvent) -> None:
        """Record an event that has not changed the job."""
        event = replace(event, round=job.watermark.round, restarts_used=job.watermark.restarts_used)
        self._add(job, self._of(job), event, self.unix())

    def all(self) -> list[JobHistory]:
        """Return the histories of all jobs."""
        return list(self._jobs.values())

    def restore(self, job: Job, history: JobHistory) -> None:
        """Continue a history that an earlier daemon has recorded."""
        self._jobs[job.run_id] = history
        self._spent = goodput.add(self._spent.items(), goodput.negated(history.time_spent(self.now()).items()))
        self._bytes += sum(it.size for it in history.events)

    def forget(self, job: Job) -> None:
        """Drop the history of a job."""
        history = self._jobs.get(job.run_id)
        if history is not None and history.job_uid == job.uid:
            self._drop(history)
            del self._jobs[job.run_id]

    def time_spent(self, job: Job) -> Spent:
        """Return the seconds that a job has spent on each activity, by the cause that broke the round before."""
        return self._known(job).time_spent(self.now())

    def is_measured(self, job: Job) -> bool:
        """Return whether the job's workers have timed their steps. Otherwise its time in training is an upper bound."""
        return self._known(job).corrections.is_measured

    def costs(self, job: Job) -> Costs:
        return self._known(job).corrections.all_costs

    def all_spent(self) -> Spent:
        """Return what all jobs have spent their time on while this daemon led. Only the sum never decreases."""
        now = self.now()
        return goodput.add(self._spent.items(), *(it.time_spent(now).items() for it in self._jobs.values()))

    def waits_s(self, job: Job) -> float:
        """Return how long the job has been waiting for nodes. 0: it does not wait."""
        return self._doing_s(job, (Activity.WAITING,))

    def round_s(self, job: Job) -> float:
        """Return how long ago the last round was formed, also under an earlier leader. 0: it is not known."""
        record = self.timeline(job).rounds.get(job.watermark.round)
        formed_s = 0.0 if job.timed or record is None else self.unix() - record.formed_at
        return max(formed_s, self._doing_s(job, IN_ROUND))

    def _doing_s(self, job: Job, activities: tuple[Activity, ...]) -> float:
        history = self._jobs.get(job.run_id)
        if history is None or history.current is None or history.current[0] not in activities:
            return 0.0
        return self.now() - history.activity_at

    def of(self, job: Job) -> list[Recorded]:
        """Return the recorded events of a job."""
        return list(self._known(job).events)

    def read(self, run_id: str, after: tuple[str, int] = ("", 0), *, follow: bool) -> Reader:
        """Return a reader of the recorded events, of one job or of all (empty), and of new ones. `after`: a job's uid,
        and the last event of it to leave out."""
        histories = self._jobs.values() if not run_id else filter(None, [self._jobs.get(run_id)])
        past = [it for history in histories for it in history.events if it.job_uid != after[0] or it.seq > after[1]]
        past.sort(key=lambda it: it.unix_s)
        reader = Reader(run_id, deque(past))
        if follow:
            self._readers.add(reader)
        else:
            reader.over = True
        return reader

    def close(self, reader: Reader) -> None:
        self._readers.discard(reader)

    def end(self) -> None:
        """Let all readers end after the events that they have not read yet, because no more come."""
        for reader in self._readers:
            reader.end()

    def _known(self, job: Job) -> JobHistory:
        """Return the history of a job, or an empty one that is not kept."""
        history = self._jobs.get(job.run_id)
        return history if history is not None and history.job_uid == job.uid else JobHistory(job.uid)

    def _of(self, job: Job) -> JobHistory:
        history = self._jobs.get(job.run_id)
        if history is None or history.job_uid != job.uid:
            if history is not None:
                self._drop(history)
            history = self._jobs[job.run_id] = JobHistory(job.uid)
        return history

    def _turn(self, history: JobHistory, current: Doing | None) -> None:
        """Let the time of a job be spent on something else from now on."""
        if current == history.current:
            return
        now, before, broke_at = self.now(), history.current, history.broke_at
        if before is not None and (current is None or current[0] is not before[0]):
            for ended in self.on_activity:
                ended(before[0], now - history.activity_at)
        history.turn_to(current, now)
        if self.on_recovered and broke_at is not None and current is not None and current[0] is Activity.TRAINING:
            recovery = history.recovery(broke_at, now, self.unix())
            for recovered in self.on_recovered:
                recovered(recovery)

    def _drop(self, history: JobHistory) -> None:
        self._turn(history, None)
        self._spent = goodput.add(self._spent.items(), history.time_spent(self.now()).items())
        self._bytes -= sum(it.size for it in history.events)

    def _add(self, job: Job, history: JobHistory, event: JobEvent, unix_s: float) -> None:
        history.seq += 1
        recorded = Recorded(job.run_id, job.uid, history.seq, unix_s, event, job.identity.users)
        history.events.append(recorded)
        self._bytes += recorded.size
        if len(history.events) > EVENTS_MAX:
            self._drop_one(history)
        while self._bytes > BYTES_MAX:
            self._drop_one(max(self._jobs.values(), key=lambda it: len(it.events)))
        for reader in self._readers:
            if reader.run_id in ("", job.run_id):
                reader.put(recorded)
        for listener in self.on_event:
            listener(recorded)

    def _drop_one(self, history: JobHistory) -> None:
        """Drop the oldest event, but not what formed, broke or ended the newest round."""
        newest = history.events[-1].event.round
        for index, it in enumerate(history.events):
            if it.event.round < newest or it.event.kind not in LASTING:
                self._bytes -= it.size
                del history.events[index]
                return
        self._bytes -= history.events.popleft().size


def _identity(event: JobEvent) -> object:
    """Return what is equal for an event and its repetition. None: such an event may really come again."""
    if event.kind in LASTING:
        return event.kind, event.round
    return (event.round, event.text) if event.kind in (JobEventKind.ALERT, JobEventKind.WENT_BACK) else None


class Reader:
    """Reads events in order. It belongs to one event loop."""

    def __init__(self, run_id: str, past: deque[Recorded]) -> None:
        self.run_id = run_id
        self._waiting = past
        self._most = len(past) + BEHIND_MAX
        self._changed = asyncio.Event()
        self.over = False  # no more events come
        self.too_slow = False

    def put(self, recorded: Recorded) -> None:
        if len(self._waiting) >= self._most:
            self.over = self.too_slow = True
        if not self.over:
            self._waiting.append(recorded)
        self._changed.set()

    def end(self) -> None:
        self.over = True
        self._changed.set()

    async def next(self) -> Recorded | None:
        """Return the next event. None: there are no more."""
        while not self._waiting and not self.over:
            self._changed.clear()
            await self._changed.wait()
        return self._waiting.popleft() if self._waiting else None


def with_end_time(job: Job, before: Job | None, unix_s: float) -> Job:
    """Return the job with the time of its end, if this change has ended it."""
    has_ended_before = before is not None and before.uid == job.uid and before.ending is not None
    if job.ending is None or job.ending.unix_s or has_ended_before:
        return job
    return replace(job, ending=replace(job.ending, unix_s=unix_s))
