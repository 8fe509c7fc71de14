"""Prometheus metrics. Only the series of job_metrics.py name a job, and none names a node, so they are bounded."""

from __future__ import annotations

import asyncio
import re
from collections import Counter as Count
from collections.abc import Callable, Iterable, Iterator, Sequence

from prometheus_client import (
    CONTENT_TYPE_LATEST,
    CollectorRegistry,
    Counter,
    Gauge,
    Histogram,
    ProcessCollector,
    generate_latest,
)
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

import rendezvousd
from rendezvousd.common.alert_kinds import AT_RISK, KINDS
from rendezvousd.common.model import Outcome, Progress
from rendezvousd.core.diagnosis import alerts
from rendezvousd.core.job import Job
from rendezvousd.core.membership.cause import CauseKind
from rendezvousd.core.membership.fitness import BUILT_IN, CONSEQUENCES
from rendezvousd.core.membership.node import OfferState
from rendezvousd.core.status import goodput
from rendezvousd.core.status.history import Activity, JobEventKind
from rendezvousd.engine.actor import Engine
from rendezvousd.engine.history import Recorded
from rendezvousd.engine.leader_gate import LeaderGate
from rendezvousd.http import job_metrics

CONTENT_TYPE = CONTENT_TYPE_LATEST
LAG_S = 0.5  # interval at which the event loop's lag is measured
JOB_BUCKETS = (0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300, 1800)
CALL_BUCKETS = (0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1, 5)
HEALTH_CHECKS = sorted({*BUILT_IN, *CONSEQUENCES, "command"})
PREFIX = "rendezvousd"
_XID = re.compile(r"reported Xid ([0-9]{1,3})\b")  # in the event of a node
# These activities delay a recovery. Training and waiting for nodes may take days.
SHORT_ACTIVITIES = (Activity.STOPPING, Activity.RESCUING, Activity.FORMING, Activity.STARTING)


class Metrics:
    """The metrics of one daemon, over all its terms."""

    def __init__(self, leader_gate: LeaderGate, streams: Callable[[], int]) -> None:
        """`streams` returns the number of connected nodes."""
        self._registry = CollectorRegistry()
        self._leader_gate = leader_gate
        self._streams = streams
        self._pattern = "*"  # of the run ids that the present reader may see
        self._past: goodput.Spent = {}  # what jobs have spent their time on in earlier terms
        self._counted: goodput.Spent = {}  # as it was last shown
        self._breaks = self._counter("round_breaks", "Rounds that broke, by the kind of the cause.", "cause")
        self._rounds = self._counter("rounds", "Rounds that were formed.")
        self._alerts = self._counter("alerts", "Alerts about jobs that go bad without dying, by kind.", "kind")
        self._lost = self._counter("nodes_lost", "Nodes that were lost.")
        self._ended = self._counter("jobs_ended", "Jobs that ended, by outcome.", "outcome")
        self._refused = self._counter("refused_calls", "Calls that were refused at once, by status code.", "code")
        self._detection = self._histogram(
            "detection_seconds", "Time from the last message of a lost node until the daemon declared it lost."
        )
        self._recovery = self._histogram(
            "recovery_seconds", "Time from the break of a round until all workers of the next round run."
        )
        self._activities = self._histogram(
            "activity_seconds", "Duration of the activities that delay a recovery.", "activity"
        )
        self._lag = self._histogram("event_loop_lag_seconds", "Delay of timers in the daemon.", buckets=CALL_BUCKETS)
        self.rpc = Calls(self._registry, "rpc", "Calls to the daemon with one reply")
        self.etcd = Calls(self._registry, "etcd", "Calls from the daemon to etcd")
        build = Gauge(f"{PREFIX}_build_info", "Version of the daemon.", ["version"], registry=self._registry)
        build.labels(rendezvousd.__version__).set(1)
        ProcessCollector(registry=self._registry)
        for kind in CauseKind:
            self._breaks.labels(kind.value)
        for alert in KINDS:
            self._alerts.labels(alert)
        for outcome in Outcome:
            self._ended.labels(outcome.value)
        self._registry.register(self)
        leader_gate.on_open.append(self._begin_term)
        leader_gate.on_close.append(self._end_term)

    def _counter(self, name: str, text: str, *labels: str) -> Counter:
        return Counter(f"{PREFIX}_{name}", text, labels, registry=self._registry)

    def _histogram(self, name: str, text: str, *labels: str, buckets: tuple[float, ...] = JOB_BUCKETS) -> Histogram:
        return Histogram(f"{PREFIX}_{name}", text, labels, registry=self._registry, buckets=buckets)

    def render(self, pattern: str = "*") -> bytes:
        """Return all metrics in the text format of Prometheus. Only jobs that match the pattern have own series."""
        self._pattern = pattern
        found: bytes = generate_latest(self._registry)
        return found

    def count_refusal(self, code: str) -> None:
        """Count a call that was refused before any other part of the daemon saw it."""
        self._refused.labels(code).inc()

    async def measure_lag(self) -> None:
        """Measure the delay of timers until cancelled."""
        loop = asyncio.get_running_loop()
        while True:
            due_at = loop.time() + LAG_S
            await asyncio.sleep(LAG_S)
            self._lag.observe(max(0.0, loop.time() - due_at))

    def collect(self) -> Iterator[Metric]:
        """Yield the state of the daemon and of its jobs now."""
        gate = self._leader_gate
        yield _gauge("leader", "1 if this daemon leads.", gate.leads)
        yield _gauge("streams", "Connections of nodes.", self._streams())
        yield _gauge("backend_trouble", "1 if something is wrong with the backend.", bool(gate.trouble))
        engine = gate.engine if gate.leads else None
        jobs = [] if engine is None else [entry.job for entry in engine.job_entries.values()]
        unserved = {} if engine is None else engine.unserved
        states = Count(_state(job) for job in jobs if job.run_id not in unserved)
        states["unserved"] = len(unserved)
        yield _by_state("jobs", "Jobs, by state.", ("running", "waiting", "ended", "unserved"), states)
        yield _by_state(
            "nodes", "Nodes, by state.", (*(state.value for state in OfferState), "spare", "unfit"), _nodes(jobs)
        )
        yield from _health(jobs)
        bad = {case.verdict.machine for job in jobs for case in job.failures.hosts.cases if case.verdict.is_confirmed}
        yield _gauge("bad_hosts", "Hosts that a job has confirmed as bad.", len(bad))
        used = sum(job.watermark.restarts_used for job in jobs if job.ending is None)
        yield _gauge("restarts_used", "Restarts that the jobs which have not ended have used.", used)
        waits = max((engine.history.waits_s(job) for job in jobs), default=0.0) if engine is not None else 0.0
        yield _gauge(
            "longest_wait_seconds", "Time that a job has been waiting for nodes; the longest of all jobs.", waits
        )
        yield self._time_spent(engine)
        unmeasured = sum(engine is not None and not engine.history.is_measured(job) for job in jobs if job.running)
        text = "Running jobs that have reported no steps, so that their time in training is an upper bound."
        yield _gauge("jobs_without_steps", text, unmeasured)
        reports = [] if engine is None else list(_progress_of_first_nodes(engine, jobs))
        yield _steps_since_snapshot(reports)
        yield _steps_at_risk(reports)
        at_risk = sum(alert.kind == AT_RISK for job in jobs for alert in alerts.standing(job))
        yield _gauge("jobs_at_risk", "Jobs in which a failure would cost more than --rescue has promised.", at_risk)
        yield from job_metrics.collect(engine, self._pattern)

    def _time_spent(self, engine: Engine | None) -> Metric:
        text = "Time that jobs have spent on each activity, by the kind of the cause that broke the round before."
        found = CounterMetricFamily(f"{PREFIX}_job_time_seconds", text, labels=["activity", "cause"])
        spent = goodput.add(self._past.items(), () if engine is None else engine.history.all_spent().items())
        self._counted = goodput.catch_up(self._counted, spent)
        for (activity, cause), seconds in self._counted.items():
            found.add_metric([activity.name.lower(), "" if cause is None else cause.value], seconds)
        return found

    def _begin_term(self, engine: Engine) -> None:
        engine.history.on_event.append(self._record)
        engine.history.on_recovered.append(lambda recovery: self._recovery.observe(recovery.seconds))
        engine.history.on_activity.append(self._record_activity)

    def _end_term(self, engine: Engine) -> None:
        self._past = goodput.add(self._past.items(), engine.history.all_spent().items())

    def _record_activity(self, activity: Activity, seconds: float) -> None:
        if activity in SHORT_ACTIVITIES:
            self._activities.labels(activity.name.lower()).observe(seconds)

    def _record(self, recorded: Recorded) -> None:
        event = recorded.event
        if event.kind is JobEventKind.ROUND_BROKE and event.cause is not None:
            self._breaks.labels(event.cause.value).inc()
        elif event.kind is JobEventKind.ROUND_FORMED:
            self._rounds.inc()
        elif event.kind is JobEventKind.ALERT:
            self._alerts.labels(event.alert if event.alert in KINDS else "other").inc()
        elif event.kind is JobEventKind.NODE_LOST:
            self._lost.inc()
            self._detection.observe(event.silent_s)
        elif event.kind is JobEventKind.JOB_ENDED and event.outcome is not None:
            self._ended.labels(event.outcome.value).inc()


class Calls:
    """The number and the duration of calls."""

    def __init__(self, registry: CollectorRegistry, name: str, text: str) -> None:
        self._handled = Counter(
            f"{PREFIX}_{name}_calls", f"{text}, by method and status code.", ["method", "code"], registry=registry
        )
        self._seconds = Histogram(
            f"{PREFIX}_{name}_call_seconds",
            f"{text}: duration by method.",
            ["method"],
            registry=registry,
            buckets=CALL_BUCKETS,
        )

    def observe(self, method: str, code: str, seconds: float) -> None:
        """Count a call. `method`: /package.Service/Method."""
        method = method.rpartition(".")[2]
        self._handled.labels(method, code).inc()
        self._seconds.labels(method).observe(seconds)


def _gauge(name: str, text: str, value: float) -> Metric:
    return GaugeMetricFamily(f"{PREFIX}_{name}", text, value=value)


def _by_state(name: str, text: str, states: Iterable[str], counts: Count[str]) -> Metric:
    found = GaugeMetricFamily(f"{PREFIX}_{name}", text, labels=["state"])
    for state in states:
        found.add_metric([state], counts[state])
    return found


def _state(job: Job) -> str:
    if job.ending is not None:
        return "ended"
    return "running" if job.running is not None else "waiting"


def _nodes(jobs: Iterable[Job]) -> Count[str]:
    """Return the number of nodes in each state. A spare is ready while a round runs without it."""
    found: Count[str] = Count()
    for job in jobs:
        states = Count(node.offer_state for node in job.nodes.values() if not node.unfit)
        found["unfit"] += job.counts.unfit
        if job.running is not None:
            found["spare"] += states.pop(OfferState.READY, 0)
        found.update({state.value: count for state, count in states.items()})
    return found


def _progress_of_first_nodes(engine: Engine, jobs: Iterable[Job]) -> Iterator[Progress]:
    for job in jobs:
        if job.running is not None:
            _, progress = engine.last_report(job.run_id, job.running.seats[0].uid)
            if progress is not None:
                yield progress


def _steps_at_risk(reports: Iterable[Progress]) -> Metric:
    text = "Steps that a dead worker or host would cost now under --rescue; the most of all jobs."
    found = GaugeMetricFamily(f"{PREFIX}_steps_at_risk", text, labels=["failure"])
    risks = [report.risk for report in reports if report.risk is not None]
    found.add_metric(["worker"], max((risk.worker.steps for risk in risks), default=0))
    found.add_metric(["host"], max((risk.host.steps for risk in risks), default=0))
    return found


def _steps_since_snapshot(reports: Iterable[Progress]) -> Metric:
    text = "Steps since the newest snapshot, in memory or in the folder; the most of all jobs."
    found = GaugeMetricFamily(f"{PREFIX}_steps_since_snapshot", text, labels=["place"])
    memory = folder = 0
    for report in reports:
        if report.snapshots is not None and report.step is not None:
            memory = max(memory, report.step - report.snapshots.in_memory)
            folder = max(folder, report.step - report.snapshots.in_folder)
    found.add_metric(["memory"], memory)
    found.add_metric(["folder"], folder)
    return found


def _health(jobs: Sequence[Job]) -> Iterator[Metric]:
    """Yield how many nodes fail each health check. Nodes may send any name, so unknown ones are "other"."""
    findings = (it for job in jobs for node in job.nodes.values() if node.health for it in node.health.findings)
    counts = Count(it.check if it.check in HEALTH_CHECKS else "other" for it in findings)
    failing = GaugeMetricFamily(f"{PREFIX}_failed_health_checks", "Nodes that fail a health check.", labels=["check"])
    for check in (*HEALTH_CHECKS, "other"):
        failing.add_metric([check], counts[check])
    yield failing
    events = (node.health.event for job in jobs for node in job.nodes.values() if node.health)
    xids = Count(xid for event in events if event for xid in set(_XID.findall(event)))
    text = "Nodes without a seat whose GPUs have reported this Xid in their last round."
    reported = GaugeMetricFamily(f"{PREFIX}_nodes_with_xid", text, labels=["xid"])
    for xid, count in sorted(xids.items()):
        reported.add_metric([xid], count)
    yield reported
    distrusted = sum(len(job.distrusted) for job in jobs)
    yield _gauge(
        "distrusted_health_checks", "Checks that are ignored, because most nodes of a job fail them.", distrusted
    )
