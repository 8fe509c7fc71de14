"""The actor that owns all jobs. Reports come in, change their jobs, are stored, and are answered then.

    inbox -> _fold (core.step) -> backend.write -> replace job_entry.job -> delivery

No node receives a change before it is durable, so a failover never takes back what a node received. Heartbeats do not
take this path. They only update the node's lease, and only a lease that expires becomes an event.
"""

from __future__ import annotations

import asyncio
import logging
import math
import secrets
from collections.abc import Callable, Iterable, Mapping

from msgspec.structs import replace

from rendezvousd.backends.base import Backend, Shared
from rendezvousd.common import aio
from rendezvousd.common.exit_codes import DO_NOT_RUN_AGAIN, RUN_AGAIN, USAGE
from rendezvousd.common.model import NO_ROUND, Progress
from rendezvousd.core.assignment import active_round_uid
from rendezvousd.core.errors import BadRequest, NoRoom, NoSuchJob, NotLeader, RoundOver, StillLearning, StoreLost
from rendezvousd.core.events import Event, NodeLost, NodeReported, StreamBroke, TimePassed
from rendezvousd.core.identity.instances import why_it_waits
from rendezvousd.core.identity.lookalikes import Lookalikes
from rendezvousd.core.job import Job
from rendezvousd.core.machine import step, step_in_crowd
from rendezvousd.core.membership import worker_lease
from rendezvousd.core.membership.lease_math import Pace
from rendezvousd.core.membership.node import NodeReport, NodeUid
from rendezvousd.core.membership.waits import WaitsFor
from rendezvousd.core.persistence import slow_write
from rendezvousd.core.settings import Limits, Timing
from rendezvousd.core.status.explain import waits_for
from rendezvousd.core.status.history import JobEvent
from rendezvousd.core.store.kv import shown
from rendezvousd.engine import losses
from rendezvousd.engine.cordons import Cordons
from rendezvousd.engine.cordons import explain as explain_cordons
from rendezvousd.engine.delivery import ABSENT, Delivery, Envelope, JobEntry
from rendezvousd.engine.faults import Faults, not_done
from rendezvousd.engine.founder import Founder
from rendezvousd.engine.history import History, with_end_time
from rendezvousd.engine.job_limit import JobLimit, next_look_at
from rendezvousd.engine.job_log import log_changes
from rendezvousd.engine.namespaces import Lifetimes, Namespaces
from rendezvousd.engine.node_leases import TICK_S, Clock, NodeLease, NodeLeases, Stream
from rendezvousd.engine.pulse import next_pulse_at, take_pulse
from rendezvousd.engine.successors import Successors
from rendezvousd.engine.timers import Timers
from rendezvousd.engine.waiting import Waiter, WaitingNodes, gave_up

log = logging.getLogger("rendezvousd.engine")

# The least time between two folds. One fold and one answer serve all nodes that report within this time.
WINDOW_S = 0.003
# With thousands of nodes it is longer, by this much for each (s), because a fold costs as much as several reports.
WINDOW_A_NODE_S, WINDOW_MAX_S = 0.00002, 0.05
# Envelopes that are folded before other tasks run. A burst of 10,000 is cut into pieces of some milliseconds.
FOLD_MAX = 512
# Interval at which nodes that wait for the end of another job are checked (s). There may be thousands of them.
WAITING_S = 0.3


class Engine:
    """Owns all jobs. `run` is its main loop. All other methods may be called from any task of the same event loop."""

    def __init__(self, backend: Backend, timing: Timing, limits: Limits, shared: Shared | None = None) -> None:
        """`shared`: what daemons on one backend share. None: the backend is lost with this daemon."""
        self._clock = Clock(asyncio.get_running_loop().time)
        self._began_at = self._clock.now()
        self.shared = shared
        self.is_durable = shared is not None  # the stores of jobs and the cordons outlive this daemon
        self.takeover_s = 0.0 if shared is None else shared.takeover_s
        self.timing, self.limits = timing, limits
        self._leases = self.leases = NodeLeases(timing)
        self._delivery = Delivery(self._clock, self._leases, timing, limits)
        self.job_entries: dict[str, JobEntry] = {}
        self._timers = Timers(self.job_entries)
        self._serving: set[str] = set()  # jobs with a fold or a write in progress; new envelopes for them wait
        self._founding: set[str] = set()  # those of them whose write is the first one of a new job
        self._waiting = WaitingNodes()
        self._lookalikes = Lookalikes()
        self._faults = Faults(self.job_entries, self._leases, self._waiting)
        self.cordons = Cordons()
        self.term = secrets.token_hex(8)
        self.daemon_id = self.term if shared is None else shared.daemon_id  # a new term has no memory
        self._backend = backend
        self._lifetimes = Lifetimes()
        self._inbox: dict[str, list[Envelope]] = {}
        self._arrivals = asyncio.Event()
        self._pending_calls: set[asyncio.Future[None]] = set()  # what callers of `apply` wait for
        self._over = False  # `run` has ended
        self._job_limit = JobLimit(limits.jobs, self.job_entries, self._faults.unserved)
        self.history = History()
        self.founder = Founder(self._job_limit, self.history, shared, self._wake)
        self.successors = Successors()
        self.host_uid = NodeUid("")  # the node whose launcher hosts this daemon, once it has reported
        self.before_losses: Callable[[list[NodeLease]], None] = lambda _: None  # may end the term with NotLeader
        self.on_forget: list[Callable[[Job], None]] = []  # called while the job's history is still there
        self.on_change: list[Callable[[Job], None]] = []  # called after the change was recorded
        self._waiting_at = 0.0  # when the waiting nodes are checked next

    def take_over(self, job: Job, stored: int, now: float) -> None:
        """Serve a job that an earlier daemon stored at this revision. Only before `run`.

        Its nodes count as alive until they could have found this daemon and reported. Their silence counts from `now`,
        when the timers of the job were started. Rules that need no report are applied, and their results stored, at
        once.

        Rule "Takeover": A new leader treats every node of a stored job as alive until the node has had time to
        reconnect.
        Why: A failover must not break a round.
        Checked in tests/daemon/sim/test_engine_takeover.py.
        """
        job = self.history.recall(job)
        self.job_entries[job.run_id] = JobEntry(job=job, stored=stored, revision=self.revision, wakes_at=now)
        try:
            believed = self.pace(job.run_id)
            patience = replace(believed, lease_s=max(believed.lease_s, job.spec.timing.recovery_s))
            for uid in job.nodes:
                self._leases.renew(job.run_id, uid, ABSENT, now, patience)
        except Exception as error:  # noqa: BLE001 -- it is logged there
            self.fail(job.run_id, "was taken over", error)

    def set_aside(self, run_id: str, why: str) -> None:
        """Serve no job with this run id, because its record must not be changed. Only before `run`."""
        self._faults.unserved[run_id] = why

    # ------------------------------------------------------------------------------------------ queries

    def check_lead(self) -> None:
        """Return if this daemon leads. Call it after reading from a node and before answering. Raises NotLeader if
        another daemon may lead."""
        if self.shared is not None:
            self.shared.check_lead()

    @property
    def revision(self) -> int:
        """The newest revision of this term. No node has received a greater one."""
        return self._delivery.revision

    def now(self) -> float:
        """Return the current instant of this daemon's clock, which hardly counts pauses of the process."""
        return self._clock.now()

    def up_s(self) -> float:
        """Return how long this engine has been serving, in seconds."""
        return self._clock.now() - self._began_at

    def pace(self, run_id: str) -> Pace:
        """Return how often nodes of this job must report now."""
        return self._delivery.pace(self.job_entries.get(run_id))

    def job_entry(self, run_id: str) -> JobEntry:
        """Return the entry of a job. Raises NoSuchJob, NotServed."""
        job_entry = self.job_entries.get(run_id)
        if job_entry is None:
            self._faults.check(run_id)
            if run_id in self.founder.earlier and self.founder.earlier[run_id].ending is None:
                raise NoSuchJob(f"no node of job {shown(run_id)} has returned since the daemon was restarted")
            raise NoSuchJob(f"there is no job {shown(run_id)}; it never began, or ended some time ago")
        return job_entry

    def may_be_dead(self, run_id: str, newcomer: NodeReport) -> bool:
        """Return whether a new launcher must wait until a node of the job reports or all are lost."""
        job_entry = self.job_entries.get(run_id)
        return job_entry is not None and losses.may_be_dead(job_entry.job, newcomer, self._leases, self._clock)

    def waiter(self, run_id: str, uid: NodeUid) -> Waiter | None:
        """Return the node if it waits for the end of the job with its run id. None: it does not wait."""
        return self._waiting.get(run_id, uid)

    def last_report(self, run_id: str, uid: NodeUid) -> tuple[float, Progress | None]:
        """Return how long ago the node sent its last message, in seconds, and the progress in it. 0 if it is lost."""
        if (lease := self._leases.get(run_id, uid)) is not None:
            return self._clock.now() - lease.reported_at, lease.progress
        job_entry = self.job_entries.get(run_id)
        silent = None if job_entry is None else job_entry.job.failures.silence.nodes.get(uid)
        return (0.0, None) if silent is None else (self._clock.now() - silent.since_at, silent.progress)

    @property
    def is_founding(self) -> bool:
        """Whether a job may be stored that `job_entries` lacks."""
        return bool(self._founding)

    def last_startup(self, run_id: str, uid: NodeUid) -> bytes:
        """Return the node's last Startup, serialised; empty: none."""
        return b"" if (lease := self._leases.get(run_id, uid)) is None else lease.startup

    def has_applied(self, run_id: str, uid: NodeUid, revision: int) -> bool:
        """Return whether the node has confirmed this revision or a later one."""
        lease = self._leases.get(run_id, uid)
        return lease is not None and lease.confirmed >= revision

    @property
    def unserved(self) -> Mapping[str, str]:
        """By run id: why this daemon does not serve the job."""
        return self._faults.unserved

    def explain(self, job_entry: JobEntry) -> str:
        """Return why the job is in its state, and what is wrong with it or with the backend."""
        if (why := self.unserved.get(job_entry.job.run_id)) is not None:
            return why
        trouble, now = "" if self.shared is None else self.shared.trouble(), self._clock.now()
        alike = self._lookalikes.explain(job_entry.job, (it.job for it in self.job_entries.values()), now)
        cordoned = ""
        if waits_for(job_entry.job) is WaitsFor.NODES:
            cordoned = explain_cordons(self.cordons.of(job_entry.job.run_id, now))
        return "; ".join(filter(None, (job_entry.explain(now), cordoned, alike, job_entry.trouble, trouble)))

    def kept_out(self, job: Job) -> list[str]:
        """Return which nodes wait for the end of this job and why, for people. At most a few."""
        return self._waiting.explain(job, self._clock.now())

    def write_trouble(self, run_id: str) -> str:
        """Return why a change of this job waits to be stored. Empty: none waits, or the backend is well."""
        return self.shared.trouble() if self.shared is not None and run_id in self._serving else ""

    def _learning(self, run_id: str) -> bool:
        """Return whether nodes may still report a state of this job from before this daemon."""
        job_entry = self.job_entries.get(run_id)
        unknown = job_entry is None or job_entry.job.recovering is not None
        return unknown and self.shared is None and self._clock.now() < self.timing.recovery_max_s

    # ------------------------------------------------------------------------------------------ streams

    def report(self, run_id: str, report: NodeReport, stream: Stream, observed: tuple[str, int]) -> NodeLease | None:
        """Apply a report that differs from the last one. The node is answered when the change is durable. None: the
        node has a newer stream. Raises NotServed."""
        self._faults.check(run_id)
        now = self._clock.now()
        had_lease = self._leases.get(run_id, report.uid) is not None
        row = self._leases.renew(run_id, report.uid, stream, now, self.pace(run_id))
        if row is None:
            return None
        if not had_lease and run_id in self.job_entries and report.uid in self.job_entries[run_id].job.nodes:
            row.away_at = now
        row.record_unanswered(now)
        row.may_pause = report.hosts_daemon and report.is_alone
        if observed[0] == self.term:
            row.record_confirmed(observed[1], now)
        if report.uptime_s:  # in seconds of this daemon's clock, to compare it with instants of this clock
            report = replace(report, uptime_s=self._clock.counted_s(report.uptime_s))
        self._post(run_id, Envelope(NodeReported(report), stream))
        return row

    def heartbeat(self, row: NodeLease, stream: Stream) -> bool:
        """Record a heartbeat. False: the node has no lease on this stream, and must send a full report."""
        if not row.attached or row.stream is not stream:
            return False
        self._delivery.renew_lease(row, self.job_entries.get(row.run_id))
        return True

    def stream_ended(self, row: NodeLease, stream: Stream) -> None:
        """Record that a node's stream broke. The node may return."""
        if self._leases.stream_ended(row, stream, self.pace(row.run_id).heartbeat_s, self._clock.now()):
            self._post(row.run_id, Envelope(StreamBroke(uid=row.uid)))

    # ---------------------------------------------------------------------------------------------------- requests

    def add_keeper(self, keeper: Namespaces) -> None:
        """Notify this service of rounds and jobs that end, because it keeps the content of their stores."""
        self._lifetimes.add(keeper)

    def fail(self, run_id: str, when: str, error: Exception) -> None:
        """Stop serving this job after a fault. `when` completes a sentence: "was taken over"."""
        self._faults.fail(run_id, when, error)
        self._faults.send_back(run_id, self._inbox.pop(run_id, ()))

    async def apply(self, run_id: str, event: Event) -> None:
        """Apply an event, and return when the change is durable. Raises NoSuchJob and NotServed, and NotLeader if this
        daemon stops serving before."""
        self.job_entry(run_id)
        self._faults.check(run_id)
        if self._over:
            raise not_done()
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._pending_calls.add(done)
        try:
            self._post(run_id, Envelope(event, done=done))
            await done
        finally:
            self._pending_calls.discard(done)

    def check(self, run_id: str, job_uid: str, round_uid: str, generation: str) -> None:
        """Return if the namespace of a store call exists. Raises NoSuchJob, NotServed, RoundOver, StoreLost or
        StillLearning.

        Rule "Store": A call to the daemon's store names the store's generation. After a loss of its content the call
        fails.
        Why: A counter must not silently start again at 0.
        Checked in tests/daemon/wire/test_store.py.
        """
        self._faults.check(run_id)
        outlives = self.is_durable and not round_uid
        is_lost = bool(generation) and generation != self.term and not outlives
        # The loss of a job's own store may end the job, so that call waits until this daemon knows the job.
        if self._learning(run_id) and not (is_lost and round_uid):
            raise StillLearning(f"this daemon has just started, and is learning the state of job {shown(run_id)}")
        known = self.job_entries.get(run_id)
        if is_lost and (round_uid or known is None or not known.job.scaling.decisions.has_store):
            raise StoreLost(f"the daemon was restarted; the store of job {shown(run_id)} has lost its content")
        job_entry = self.job_entry(run_id)
        if job_uid != job_entry.job.uid:
            raise NoSuchJob(f"job {run_id!r} was submitted again; the job that you belong to is over")
        if round_uid and (job_entry.job.running is None or job_entry.job.running.uid != round_uid):
            raise RoundOver(f"the round that you belong to is over: {job_entry.explain(self._clock.now())}")

    # ---------------------------------------------------------------------------------------------------- main loop

    async def run(self) -> None:
        """Serve until cancelled. Raises NotLeader when another daemon has taken over."""
        for job_entry in self.job_entries.values():
            self.history.takes_over(job_entry.job, "another daemon leads from now on")
        try:
            async with aio.TaskGroup() as group:
                group.create_task(self._fold_for_ever())
                group.create_task(self._tick_for_ever())
        finally:
            self._over = True
            for done in self._pending_calls:
                if not done.done():
                    done.set_exception(not_done())
            for job_entry in self.job_entries.values():
                for watcher in job_entry.watchers:
                    watcher.set()
            self.history.end()

    async def _tick_for_ever(self) -> None:
        while True:
            await asyncio.sleep(TICK_S)
            now = self._clock.tick()
            if expired := self._leases.expire(now):
                self.before_losses(expired)
            reset = losses.reset_jobs(expired, self.job_entries, self._leases)
            for row in expired:
                row.stream.forget()
                self._waiting.discard(row.run_id, row.uid)
                lost = losses.expiry(row, self._clock, self.pace(row.run_id), now, is_reset=row.run_id in reset)
                self._post(row.run_id, Envelope(lost))
            self._run_timers(now)
            if now >= self._waiting_at:
                self._waiting_at = now + WAITING_S
                for run_id in self._waiting.run_ids():
                    try:
                        self._check_waiting(run_id, now)
                    except Exception as error:  # noqa: BLE001 -- it is logged there
                        self.fail(run_id, "was checked for waiting nodes", error)

    def _run_timers(self, now: float) -> None:
        for job_entry in self._timers.due(now):
            if now >= job_entry.pulse_at and job_entry.job.failures.silence.nodes:
                self._take_pulse(job_entry, now)
            if job_entry.wakes_at is not None and now >= job_entry.wakes_at:
                job_entry.wakes_at = None  # the fold sets it again
                self._wake(job_entry.job.run_id)
            if job_entry.reply_due_at is not None and now >= job_entry.reply_due_at:
                self._delivery.flush_replies(job_entry)

    def _take_pulse(self, job_entry: JobEntry, now: float) -> None:
        """Let a job with silent members evaluate its wait. Not during a write, after which the pulse would be stale."""
        job = job_entry.job
        if job.run_id not in self._serving:
            pace = self.pace(job.run_id)
            job_entry.pulse_at = next_pulse_at(job, pace, now)
            self._post(job.run_id, Envelope(take_pulse(job, self._leases, pace, now)))

    def _check_waiting(self, run_id: str, now: float) -> None:
        """Admit nodes that waited for the end of another job, and refuse those that have waited too long."""
        job_entry = self.job_entries.get(run_id)
        if job_entry is not None:
            for waiter in self._waiting.expired(run_id, now):
                self._refuse(run_id, waiter.report, waiter.stream, gave_up(job_entry.job, waiter, now), RUN_AGAIN)
        for waiter in self._waiting.due(run_id, None if job_entry is None else job_entry.job, now):
            row = self._leases.get(run_id, waiter.report.uid)
            if row is not None and row.stream is waiter.stream and waiter.report.leaving is None:
                self._post(run_id, Envelope(NodeReported(waiter.again(now)), waiter.stream))
            elif row is None or waiter.report.leaving is not None:
                self._waiting.discard(run_id, waiter.report.uid)

    async def _fold_for_ever(self) -> None:
        loop = asyncio.get_running_loop()
        async with aio.TaskGroup() as group:
            folded_at = -math.inf
            while True:
                await self._arrivals.wait()
                window_s = min(max(WINDOW_S, WINDOW_A_NODE_S * len(self._leases)), WINDOW_MAX_S)
                await asyncio.sleep(folded_at + window_s - loop.time())
                folded_at = loop.time()
                self._arrivals.clear()
                for run_id in [r for r in self._inbox if r not in self._serving]:
                    self._serving.add(run_id)
                    group.create_task(self._serve(run_id, self._inbox.pop(run_id)))

    def _post(self, run_id: str, envelope: Envelope) -> None:
        if run_id in self.unserved:
            self._faults.send_back(run_id, [envelope])
            return
        self._inbox.setdefault(run_id, []).append(envelope)
        self._arrivals.set()

    def _wake(self, run_id: str) -> None:
        self._post(run_id, Envelope(TimePassed()))

    async def _serve(self, run_id: str, envelopes: list[Envelope]) -> None:
        """Fold, store and answer the envelopes of one job, in pieces. A fault ends the service of this job only."""
        try:
            for start in range(0, len(envelopes), FOLD_MAX):
                piece = envelopes[start : start + FOLD_MAX]
                job = self._fold(run_id, piece)
                if job is not None:
                    await self._commit(job, piece)
                    self._timers.changed()
                for envelope in piece:
                    if envelope.done is not None and not envelope.done.done():  # the caller may have cancelled
                        envelope.done.set_result(None)
                await asyncio.sleep(0)
                if run_id in self.unserved:
                    self._faults.send_back(run_id, envelopes[start + FOLD_MAX :])
                    break
        except NotLeader:
            raise
        except Exception as error:  # noqa: BLE001 -- it is logged there
            self.fail(run_id, "was changed or written", error)
            self._faults.send_back(run_id, envelopes)
        self._job_limit.founded(run_id)
        self._serving.discard(run_id)
        self._founding.discard(run_id)
        if run_id in self._inbox:
            self._arrivals.set()

    def _fold(self, run_id: str, envelopes: list[Envelope]) -> Job | None:
        job_entry = self.job_entries.get(run_id)
        job = None if job_entry is None else job_entry.job
        now, is_unsettled = self._clock.now(), False
        in_crowd = job_entry is not None and job_entry.is_large and all(it.stream is not None for it in envelopes)
        for envelope in envelopes:
            event = envelope.event
            try:
                if isinstance(event, NodeReported):
                    if not self._has_lease(run_id, job, envelope, event.uid):
                        continue
                    found_job = self.founder.which_job(run_id, job, event.report, now)
                    if found_job is None:
                        self._let_wait(run_id, job, event.report, envelope.stream, now)
                        continue
                    job = found_job
                    if in_crowd:
                        job, is_unsettled = step_in_crowd(job, event.report, now, self.limits)
                        continue
                if job is not None:
                    job = step(job, event, now, self.limits)
            except (BadRequest, NoRoom, NoSuchJob) as refusal:
                assert isinstance(event, NodeReported)
                code = USAGE if isinstance(refusal, BadRequest) else DO_NOT_RUN_AGAIN
                passing = isinstance(refusal, NoRoom)
                self._refuse(run_id, event.report, envelope.stream, str(refusal), code, passing=passing)
                if job is not None:  # a refused node must not stay in the job
                    job = step(job, NodeLost(uid=event.uid, silent_s=0.0, why=str(refusal)), now, self.limits)
            except Exception as error:  # noqa: BLE001 -- a bug must not end other jobs
                self._faults.leave_out(run_id, envelope, error)
        job = step(job, TimePassed(), now, self.limits) if job is not None and is_unsettled else job
        return self._without_lost(job, envelopes, now)

    def _has_lease(self, run_id: str, job: Job | None, envelope: Envelope, uid: NodeUid) -> bool:
        """Return whether a report counts. If the node was dropped since it sent the report, it would never be lost
        again. Its next message is applied in full instead."""
        if (job is not None and uid in job.nodes) or self._leases.get(run_id, uid) is not None:
            return True
        if envelope.stream is not None:
            envelope.stream.forget()
        return False

    def _without_lost(self, job: Job | None, envelopes: list[Envelope], now: float) -> Job | None:
        """Return the job without reporting nodes that have no lease. Other events add no node."""
        for uid in [it.event.report.uid for it in envelopes if isinstance(it.event, NodeReported)]:
            if job is not None and self._leases.get(job.run_id, uid) is None and uid in job.nodes:
                lost = NodeLost(uid=uid, silent_s=0.0, why="it has no lease", is_silence=True)
                job = step(job, lost, now, self.limits)
        return job

    def _let_wait(self, run_id: str, job: Job | None, report: NodeReport, stream: Stream | None, now: float) -> None:
        """Let a node wait for the end of this job, which is another one than its own."""
        assert job is not None
        if self._waiting.put(run_id, report, stream, now):
            log.info("node %s waits: %s", report.name, why_it_waits(job, report, now), extra={"run_id": run_id})

    def _refuse(
        self, run_id: str, report: NodeReport, stream: Stream | None, text: str, code: int, *, passing: bool = False
    ) -> None:
        self._waiting.discard(run_id, report.uid)
        self._leases.drop(run_id, report.uid)
        if stream is not None and passing:
            stream.fail(text, passing=True)
        elif stream is not None:
            log.info("node %s is refused: %s", report.name, text, extra={"run_id": run_id})
            stream.refuse(text, code)

    async def _commit(self, job: Job, envelopes: list[Envelope]) -> None:
        """Store the changed job.

        Rule "Durable before visible": A change is stored before any node receives it.
        Why: After a failover no daemon takes back what a node was sent.
        Checked in tests/daemon/sim/test_engine.py.
        """
        job_entry = self.job_entries.get(job.run_id)
        now = self._clock.now()
        reporting = [envelope.event.uid for envelope in envelopes if isinstance(envelope.event, NodeReported)]
        if job_entry is not None and job is job_entry.job:
            self._waiting.admitted(job, reporting)
            # A changed job is sent to its nodes first, so they have its last state when it is dropped.
            if self._job_limit.drops(job_entry, now):
                await self._drop(job_entry)
                return
            self._delivery.answer(job_entry, envelopes)
            job_entry.wakes_at = next_look_at(job)
            return
        let_go = self.founder.superseded.pop(job.run_id, None)
        if let_go is not None and job_entry is not None:
            await self._send_last_state(job_entry)
        before = None if job_entry is None else job_entry.job
        if job_entry is not None and worker_lease.stops(job_entry.job):
            # a report that is read while the end of a round is being written renews no lease
            job_entry.held_back = active_round_uid(job_entry.job) not in (NO_ROUND, active_round_uid(job))
        if before is None or before.uid != job.uid:
            self._founding.add(job.run_id)
        unix_s = self.history.unix()  # the write may take long
        job = with_end_time(job, before, unix_s)
        stored = await self._backend.write(job, expected=0 if job_entry is None else job_entry.stored)
        job = slow_write.extend_waits(job, self._clock.now() - now)
        if job_entry is None:
            job_entry = self.job_entries[job.run_id] = JobEntry(job=job, stored=stored, revision=self.revision)
        job_entry.job, job_entry.stored, job_entry.wakes_at, job_entry.held_back = job, stored, next_look_at(job), False
        if before is not None and before.is_wholly_silent:
            job_entry.pulse_at = 0.0  # its rest is over
        if let_go is not None:
            self._let_go(before, job, let_go)
        self._waiting.admitted(job, reporting)
        self._lifetimes.job_changed(before, job)
        log_changes(job_entry, self._record(before, job, envelopes, unix_s), self._clock.now())
        self._delivery.answer(job_entry, envelopes)
        self._delivery.announce(job_entry, before)
        for watcher in job_entry.watchers:
            watcher.set()

    def _record(self, before: Job | None, job: Job, envelopes: list[Envelope], unix_s: float) -> list[JobEvent]:
        """Record what has happened. A fault there does not affect the job."""
        try:
            found = self.history.record(before, job, [envelope.event for envelope in envelopes], unix_s)
            for listener in self.on_change:
                listener(job)
        except Exception:
            log.exception("an event is not recorded", extra={"run_id": job.run_id})
            return []
        return found

    async def _send_last_state(self, job_entry: JobEntry) -> None:
        """Let the nodes of an ended job exit, because a new submission replaces it."""
        ending = job_entry.job.ending
        if ending is not None and not ending.may_exit:
            job_entry.job = replace(job_entry.job, ending=replace(ending, may_exit=True))
            self._delivery.send_to_all(job_entry)
            await asyncio.sleep(0)  # they must receive this state before it is replaced

    def _let_go(self, before: Job | None, job: Job, uids: set[NodeUid]) -> None:
        """Forget the job that this one replaces, and its nodes."""
        self._forget_nodes(job.run_id, (uid for uid in uids if uid not in job.nodes))
        if before is not None:
            log.info("replaced by a new submission", extra={"run_id": job.run_id})
            self._forget(before, f"job {job.run_id!r} was submitted again; the job that this node belongs to is over")

    async def _drop(self, job_entry: JobEntry) -> None:
        job = job_entry.job
        del self.job_entries[job.run_id]
        await self._backend.delete(job.run_id, expected=job_entry.stored)
        self._forget_nodes(job.run_id, job.nodes)
        if job.ending is None:
            log.info("dropped: it never had a round, and no node is left", extra={"run_id": job.run_id})
        self._forget(job, "" if job.ending is None else f"job {job.run_id!r} ended some time ago")
        for watcher in job_entry.watchers:
            watcher.set()

    def _forget_nodes(self, run_id: str, uids: Iterable[NodeUid]) -> None:
        for row in self._leases.of(run_id, uids):
            self._leases.drop(run_id, row.uid)
            row.stream.forget()

    def _forget(self, job: Job, why: str) -> None:
        """Drop what belongs to this job. `why` is for nodes that return later. Empty: they may found it again."""
        self.founder.forget(job, why)
        self._lifetimes.job_gone(job.uid)
        for listener in self.on_forget:
            listener(job)
        self.history.forget(job)
