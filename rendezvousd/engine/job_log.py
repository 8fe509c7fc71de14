"""The log of jobs: which nodes come and go, and why each job is in its state. One line for each event."""

from __future__ import annotations

import logging
import re
from collections.abc import Iterable

from rendezvousd.core.job import Job
from rendezvousd.core.membership.node import NodeReport
from rendezvousd.core.membership.recover import overlap
from rendezvousd.core.status.history import JobEvent, JobEventKind
from rendezvousd.engine.delivery import JobEntry
from rendezvousd.logging_setup import LineLimit

log = logging.getLogger("rendezvousd.job_log")
# Clients with a token could otherwise fill the disk by joining again and again.
log.addFilter(LineLimit(200))

OF_NODES = (
    JobEventKind.NODE_JOINED,
    JobEventKind.NODE_LEFT,
    JobEventKind.NODE_LOST,
    JobEventKind.NODE_REMOVED,
    JobEventKind.NODE_REFUSED,
)
JOINS_MAX = 8  # lines for nodes that join a large job at the same moment
COUNTDOWN = re.compile(r"\d+(?:\.\d+)? s\b")


def log_changes(job_entry: JobEntry, happened: Iterable[JobEvent], now: float) -> None:
    """Log which nodes were added, removed or refused, and the explanation of the job if it has changed."""
    job = job_entry.job
    joined = 0
    for event in happened:
        joined += event.kind is JobEventKind.NODE_JOINED and job_entry.is_large
        if event.kind in OF_NODES and (joined <= JOINS_MAX or event.kind is not JobEventKind.NODE_JOINED):
            log.info("%s", event.text, extra={"run_id": job.run_id})
    if joined > JOINS_MAX:
        log.info("%d more nodes join", joined - JOINS_MAX, extra={"run_id": job.run_id})
    text = job_entry.explain(now)
    steady = COUNTDOWN.sub("", text)
    if steady != job_entry.logged:
        job_entry.logged = steady
        log.info("%s", text, extra={"run_id": job.run_id, "round": job.watermark.round})


def describe(report: NodeReport) -> str:
    """Return the content of a report, for debugging."""
    parts = []
    if (group := report.worker_group) is not None:
        parts.append(f"round {group.round} {group.phase.value}, {group.alive} alive, {len(group.failures)} failed")
    if (offer := report.offer) is not None:
        parts.append(f"store at {offer.address} port {offer.port} after {offer.after or 'no round'}")
    if report.leaving is not None:
        parts.append(f"leaving: {report.leaving}")
    return "; ".join(parts) or "no workers, no store"


def log_overlap(job: Job | None, report: NodeReport) -> str:
    """Log and return a warning if this node has trained beside the job. Empty: it has not."""
    warning = overlap(job, report)
    if job is not None and warning:
        log.warning("%s", warning, extra={"run_id": job.run_id})
    return warning
