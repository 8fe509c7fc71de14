"""Fail a job that cannot form a round, or whose rounds all break at once (End)."""

from __future__ import annotations

from msgspec.structs import replace

from rendezvousd.core.failures import health
from rendezvousd.core.failures.root_cause import end_failed
from rendezvousd.core.identity import programs
from rendezvousd.core.job import Job
from rendezvousd.core.membership import shape
from rendezvousd.core.membership.cause import Cause, CauseKind
from rendezvousd.core.membership.ending import too_few_due_at


def fail_if_hopeless(job: Job, now: float) -> Job:
    """End the job as failed if it has had too few nodes for its join timeout, if its nodes have not reached each other
    for that long, or after too many short rounds in a row.

    Rule "End": A job succeeds when all members of a round succeeded. It fails when no restart is left, after the join
    timeout with too few nodes, or after too many short rounds.
    Why: No job may wait for ever.
    Checked in tests/daemon/unit/core/membership/test_ending.py.
    """
    if job.ending is not None or job.cause_open:
        return job
    spec = job.spec
    due_at = too_few_due_at(job)
    if due_at is not None and now >= due_at:
        text = f"{shape.usable(job)} of {spec.min_nodes} nodes for {spec.timing.join_s:g} s (join timeout)"
        text += shape.missing(job) + health.explain(job) + programs.explain(job)
        if job.round is not None and job.round.cause is not None:
            text += f"; the last round broke because {job.round.cause.text}"
        return end_failed(job, Cause(kind=CauseKind.JOIN_TIMEOUT, at=now, text=text), now)
    apart_due_at_ = apart_due_at(job)
    last = job.round.cause if job.round is not None else None
    if last is not None and apart_due_at_ is not None and now >= apart_due_at_:
        text = f"nodes reach the daemon, not each other, for {spec.timing.join_s:g} s (join timeout); {last.text}"
        return end_failed(job, Cause(kind=CauseKind.JOIN_TIMEOUT, at=now, text=text), now)
    if job.gathering and last is not None and job.scaling.backoff.short_rounds >= spec.timing.short_rounds_max:
        count, short_s = job.scaling.backoff.short_rounds, spec.timing.short_round_s
        text = f"{count} rounds in a row lasted under {short_s:g} s; last: {last.text}"
        return end_failed(job, replace(last, kind=CauseKind.SHORT_ROUNDS, text=text), now)
    return job


def apart_due_at(job: Job) -> float | None:
    """Return when a job fails because its nodes reach the daemon but not each other, or None."""
    if (
        job.failures.apart_at is None
        or not job.gathering
        or job.cause_open
        or job.round is None
        or not job.round.unreachable
    ):
        return None
    return job.failures.apart_at + job.spec.timing.join_s
