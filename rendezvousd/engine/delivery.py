"""Which node is sent what, and when."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field

from rendezvousd.core.assignment import urgent
from rendezvousd.core.events import Event, NodeReported
from rendezvousd.core.job import Job
from rendezvousd.core.membership import worker_lease
from rendezvousd.core.membership.lease_math import Pace, pace
from rendezvousd.core.membership.node import NodeUid
from rendezvousd.core.settings import Limits, Timing
from rendezvousd.core.status.explain import explain
from rendezvousd.engine.node_leases import Clock, NodeLease, NodeLeases, Stream

# How long an explanation, which has a countdown, is used again (s).
EXPLAIN_FRESH_S = 0.5
# In jobs with at most this many nodes, every change is explained again and every report is answered at once.
SMALL_MAX = 64
# In a larger job a report is answered later, because most answers would soon be replaced by a newer state while
# thousands of nodes arrive or stop. The delay is this long for each node of the job (s). It stays well below the two
# heartbeats after which a node takes the daemon for dead, and below half the time that a node waits for its first
# answer before it tries another daemon.
ANSWER_A_NODE_S = 0.0005
ANSWER_HEARTBEATS, ANSWER_MAX_S = 0.5, 2.5
# A report this soon after the last reply may go without one. The next report follows within a heartbeat, so its delayed
# answer still arrives within two.
FRESH_HEARTBEATS = 0.25


@dataclass(eq=False)  # weak references to it rule out slots on Python 3.10
class JobEntry:
    """One job with its durable state, as other parts of the daemon see it."""

    job: Job
    stored: int  # revision of its record
    revision: int  # of the desired states of its nodes
    wakes_at: float | None = None
    pulse_at: float = 0.0  # when its pulse is taken next, if members are silent
    watchers: set[asyncio.Event] = field(default_factory=set)
    # nodes get no answer, because the change that is being written ends the round that it would name
    held_back: bool = False
    pending: dict[Stream, None] = field(default_factory=dict)  # streams whose reports are not answered yet
    reply_due_at: float | None = None  # when they are answered
    paced: tuple[Job, int, Pace] | None = None  # pace for this job and this number of nodes in all
    trouble: str = ""  # a bug that this job has met, for people
    logged: str = ""  # the last explanation in the log, without its countdown
    reported_round: tuple[str, int] | None = None  # the job's uid and round when a node has claimed its report
    _explained: tuple[Job, int, float, str] | None = None

    @property
    def is_large(self) -> bool:
        """Whether its reports are folded and answered in bulk."""
        return len(self.job.nodes) > SMALL_MAX

    def explain(self, now: float) -> str:
        """Return why the job is in its state. For a large job, the text may be EXPLAIN_FRESH_S old.

        A text with names of nodes looks at all nodes, and while thousands arrive the job changes with every fold.
        """
        if self._explained is not None:
            job, revision, at, text = self._explained
            fresh = job is self.job or len(self.job.nodes) > SMALL_MAX
            if fresh and revision == self.revision and now < at + EXPLAIN_FRESH_S:
                return text
        text = explain(self.job, now)
        self._explained = (self.job, self.revision, now, text)
        return text


class _Absent:
    """The stream of a node that has not returned yet."""

    stream_no = -1

    def notify(self) -> None:
        pass

    def forget(self) -> None:
        pass

    def refuse(self, text: str, exit_code: int) -> None:
        pass

    def fail(self, text: str, *, passing: bool = False) -> None:
        pass


ABSENT = _Absent()


@dataclass(slots=True)
class Envelope:
    event: Event
    stream: Stream | None = None
    done: asyncio.Future[None] | None = None


def _is_up_to_date(job_entry: JobEntry, row: NodeLease, since: float) -> bool:
    """Return whether a report needs no answer of its own: a member of a large job has confirmed the seat that it was
    sent after `since`. Its next heartbeat is answered before it takes the daemon for silent."""
    job = job_entry.job
    if row.sent_on is not row.stream or row.sent_at < since or row.confirmed < job_entry.revision:
        return False
    node = job.nodes.get(row.uid)
    trains = node is not None and node.member and node.drain is None and job.running is not None
    return trains and job_entry.is_large and not worker_lease.stops(job)


class Delivery:
    """Sends nodes their desired states, always from the durable state of the job."""

    def __init__(self, clock: Clock, table: NodeLeases, timing: Timing, limits: Limits) -> None:
        self._clock = clock
        self._table = table
        self._timing = timing
        self._limits = limits
        self.revision = 1  # the newest of this term; 0 stands for no desired state

    def pace(self, job_entry: JobEntry | None) -> Pace:
        """Return how often nodes of this job report now. None: of a job that does not exist yet.

        A job that waits for thousands of nodes uses their pace from the start. Otherwise its first nodes would report
        every second while the daemon is busy with the others.
        """
        if job_entry is None:
            return pace(self._timing, len(self._table))
        job = job_entry.job
        nodes = max(len(self._table), min(job.spec.min_nodes, self._limits.nodes_per_job))
        if job_entry.paced is None or job_entry.paced[0] is not job or job_entry.paced[1] != nodes:
            job_entry.paced = (
                job,
                nodes,
                worker_lease.pace(job)
                if worker_lease.stops(job)
                else pace(job.spec.timing, max(nodes, len(job.nodes))),
            )
        return job_entry.paced[2]

    def renew_lease(self, row: NodeLease, job_entry: JobEntry | None) -> None:
        """Renew the lease of a node that sent a heartbeat. Its stream answers, if the job has a state to send."""
        now, job_pace = self._clock.now(), self.pace(job_entry)
        row.record_message(job_pace.heartbeat_s, now)
        self._table.grant(row, job_pace.lease_s)
        if job_entry is None or job_entry.held_back:
            row.record_unanswered(now)
        else:
            row.record_answered(job_pace.heartbeat_s, now)

    def announce(self, job_entry: JobEntry, before: Job | None) -> None:
        """Notify the nodes that wait for the change from `before` to the present job."""
        job, is_large = job_entry.job, job_entry.is_large
        if before is None or urgent(before, is_large=is_large) != urgent(job, is_large=is_large):
            self.send_to_all(job_entry)
        elif before.rescue.plan != job.rescue.plan:
            writers = {NodeUid(plan.writer) for plan in (before.rescue.plan, job.rescue.plan) if plan is not None}
            for row in self._table.of(job.run_id, writers):
                row.stream.notify()

    def send_to_all(self, job_entry: JobEntry) -> None:
        """Send every node of the job its new desired state."""
        self.revision += 1
        job_entry.revision = self.revision
        now, lease_s = self._clock.now(), self.pace(job_entry).lease_s
        for row in self._table.of(job_entry.job.run_id, iter(job_entry.job.nodes)):
            if row.stream is ABSENT:
                continue  # it receives nothing, so its time to return must not grow
            row.record_sent(job_entry.revision, lease_s, now)
            row.stream.notify()
            job_entry.pending.pop(row.stream, None)

    def answer(self, job_entry: JobEntry, envelopes: list[Envelope]) -> None:
        """Answer the nodes that sent these envelopes or are named in them: at once, or soon if the job is large."""
        job = job_entry.job
        now, heartbeat_s = self._clock.now(), self.pace(job_entry).heartbeat_s
        fresh_s = FRESH_HEARTBEATS * heartbeat_s
        for envelope in envelopes:
            uid = getattr(envelope.event, "uid", None)
            row = None if uid is None else self._table.get(job.run_id, uid)
            if envelope.stream is not None:
                if (
                    row is None
                    or row.stream is not envelope.stream
                    or not _is_up_to_date(job_entry, row, now - fresh_s)
                ):
                    job_entry.pending[envelope.stream] = None
                if isinstance(envelope.event, NodeReported) and envelope.event.report.leaving is not None:
                    envelope.stream.notify()  # it waits for this before it exits
                if row is not None and row.stream is envelope.stream:
                    row.record_answered(heartbeat_s, now)
            elif row is not None:
                job_entry.pending[row.stream] = None
        if len(job.nodes) <= SMALL_MAX or worker_lease.stops(job):  # with worker leases, an answer renews a lease
            self.flush_replies(job_entry)
        elif job_entry.pending and job_entry.reply_due_at is None:
            heartbeats_s = ANSWER_HEARTBEATS * self.pace(job_entry).heartbeat_s
            job_entry.reply_due_at = self._clock.now() + min(
                ANSWER_A_NODE_S * len(job.nodes), heartbeats_s, ANSWER_MAX_S
            )

    def flush_replies(self, job_entry: JobEntry) -> None:
        job_entry.reply_due_at = None
        pending, job_entry.pending = job_entry.pending, {}
        for stream in pending:
            stream.notify()
