"""Which job leaves a report, and which of its nodes writes it."""

from __future__ import annotations

from collections.abc import Iterable

from rendezvousd.common.calls import REPORT_AFTER_S
from rendezvousd.common.model import Outcome
from rendezvousd.core.job import Job
from rendezvousd.core.membership.cause import CauseKind
from rendezvousd.core.membership.node import NodeUid
from rendezvousd.core.status.history import JobEvent, JobEventKind

PLANNED = (CauseKind.GROWTH, CauseKind.OPERATOR, CauseKind.RESTART_REQUESTED, CauseKind.NODE_REMOVED)
TURN_S = 0.25
TURNS = 3


def is_due(job: Job, age_s: float, events: Iterable[JobEvent]) -> bool:
    """Return whether a report file is written for this job: it is over, has run for longer than REPORT_AFTER_S, and has
    had a fault. A job that all nodes leave is over without an outcome."""
    is_over = job.ending is not None or all(node.leaving is not None for node in job.nodes.values())
    if not is_over or age_s <= REPORT_AFTER_S:
        return False
    if job.ending is not None and job.ending.outcome in (Outcome.FAILED, Outcome.DRAINED):
        return True
    return job.watermark.restarts_used > 0 or any(_is_fault(job, event) for event in events)


def _is_fault(job: Job, event: JobEvent) -> bool:
    is_last_leave = event.cause is CauseKind.NODE_LEFT and event.round == job.watermark.round  # as after Ctrl-C
    return event.kind is JobEventKind.ROUND_BROKE and event.cause not in PLANNED and not is_last_leave


def wait_s(job: Job, uid: NodeUid) -> float:
    """Return for how many seconds the daemon delays the claim of the node `uid` to write the job's report. Low group
    ranks come first, because people read the console of node 0."""
    group_rank = 0 if job.round is None else job.round.index.get(uid, TURNS)
    return TURN_S * min(group_rank, TURNS)
