"""The Prometheus series of single jobs."""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from fnmatch import fnmatchcase

from prometheus_client.core import GaugeMetricFamily, Metric

from rendezvousd.common.alert_kinds import KINDS
from rendezvousd.core.diagnosis import alerts
from rendezvousd.core.job import Job
from rendezvousd.core.status.history import Activity
from rendezvousd.engine.actor import Engine

JOBS_MAX = 200  # that have series in one reply
LABELS = ("run_id", "token")
UNSERVED = "unserved"
# By the end of its name: the meaning of each gauge, and its further labels.
GAUGES = {
    "state": ("1 for the state of a job: waiting, running, succeeded, failed, closed, drained or unserved.", "state"),
    "nodes": ("Nodes of a job, with those that have no seat.",),
    "round": ("The number of a job's last round.",),
    "restarts_used": ("Restarts that a job has used.",),
    "wait_seconds": ("Time that a job has been waiting for nodes; 0 if it has enough.",),
    "step": ("The last finished step of the first node of a job's running round.",),
    "step_seconds": ("The median time of that node's last steps.",),
    "checkpoint_step": ("The step of the newest checkpoint that a job's script has saved.",),
    "checkpoint_age_seconds": ("The time since that save.",),
    "goodput_ratio": ("The share of a job's age in steps that were kept; an upper bound if it reports no steps.",),
    "alert": ("1 for each kind of alert that applies to a job.", "kind"),
}


def collect(engine: Engine | None, pattern: str) -> Iterator[Metric]:
    """Yield the gauges of the largest jobs whose run ids match the pattern. `engine`: None on a standby."""
    gauges = {
        name: GaugeMetricFamily(f"rendezvousd_job_{name}", text, labels=[*LABELS, *labels])
        for name, (text, *labels) in GAUGES.items()
    }
    left_out = 0
    if engine is not None:
        jobs = [entry.job for run_id, entry in engine.job_entries.items() if fnmatchcase(run_id, pattern)]
        left_out = max(0, len(jobs) - JOBS_MAX)
        for job in heapq.nsmallest(JOBS_MAX, jobs, key=_precedence):
            for name, value, *labels in _values(engine, job):
                gauges[name].add_metric([job.run_id, engine.history.token(job), *labels], value)
    yield from gauges.values()
    text = f"Jobs that have no series of their own, because {JOBS_MAX} others have."
    yield GaugeMetricFamily("rendezvousd_jobs_without_series", text, value=left_out)


def _precedence(job: Job) -> tuple[int, bool, float]:
    """Return the sort key of a job. Among equal ones the older wins, so that a sweep displaces no long job."""
    nodes = max(len(job.nodes), job.watermark.group_size)
    return -nodes, job.ending is not None, job.began_at - job.status.age_s


def _values(engine: Engine, job: Job) -> Iterator[tuple[str, float] | tuple[str, float, str]]:
    """Yield the name, the value and the further label of each series of a job."""
    yield "state", 1, UNSERVED if job.run_id in engine.unserved else _state(job)
    yield "nodes", len(job.nodes)
    yield "round", job.watermark.round
    yield "restarts_used", job.watermark.restarts_used
    yield "wait_seconds", engine.history.waits_s(job)
    progress = None if job.running is None else engine.last_report(job.run_id, job.running.master.uid)[1]
    if progress is not None and (progress.step is not None or progress.counted_steps):
        yield "step", (progress.own_step or progress.counted_steps) if progress.step is None else progress.step
    if (checkpoint := job.scaling.checkpoints.newest) is not None:
        yield "checkpoint_age_seconds", max(0.0, engine.history.unix() - checkpoint.unix_s)
        if checkpoint.step is not None:
            yield "checkpoint_step", checkpoint.step
    if progress is not None and progress.step_s:
        yield "step_seconds", progress.step_s
    spent = engine.history.time_spent(job)
    if age_s := sum(spent.values()):
        trained_s = sum(seconds for (activity, _), seconds in spent.items() if activity is Activity.TRAINING)
        yield "goodput_ratio", trained_s / age_s
    for kind in sorted({alert.kind if alert.kind in KINDS else "other" for alert in alerts.standing(job)}):
        yield "alert", 1, kind


def _state(job: Job) -> str:
    if job.ending is not None:
        return job.ending.outcome.value
    return "waiting" if job.running is None else "running"
