"""Fail a job that cannot form a round, whose rounds all break at once, or that must not lose a node (End)."""

from __future__ import annotations

from msgspec.structs import replace

from rendezvousd.core.failures import health
from rendezvousd.core.failures.root_cause import end_failed
from rendezvousd.core.identity import programs
from rendezvousd.core.job import Job
from rendezvousd.core.membership import shape
from rendezvousd.core.membership.cause import Cause, CauseKind
from rendezvousd.core.membership.ending import too_few_due_at
from rendezvousd.core.membership.node import NodeReport
from rendezvousd.core.round import Round

_LOSSES = (CauseKind.NODE_LOST, CauseKind.NODE_LEFT)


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
    if (loss := _fatal_loss(job)) is not None:
        text = f"{loss.text}; with --max-restarts=1 or more, a job waits for another node"
        return end_failed(job, replace(loss, text=text), now)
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


def note_wish(job: Job, report: NodeReport) -> Job:
    """Remember whether an admitted node has asked for fault tolerance. One such node decides for its job."""
    ends = report.ends_with_loss and job.failures.ends_with_loss is not False
    return (
        job
        if ends is job.failures.ends_with_loss
        else replace(job, failures=replace(job.failures, ends_with_loss=ends))
    )


def _fatal_loss(job: Job) -> Cause | None:
    """Return the loss of a member that ends the job. None: there is none.

    Rule "No tolerance": If no node or operator has asked for fault tolerance, and the job has no spare, the loss of a
    member ends it. A node that an operator removes, or whose workers have succeeded, is no loss.
    Why: Such a script may not resume. It would hold its allocation in vain, or start again and overwrite its model.
    Checked in tests/daemon/unit/core/failures/test_no_tolerance.py.
    """
    round_ = job.round
    if not job.failures.ends_with_loss or round_ is None or not job.nodes or round_.admitted:
        return None
    if (steered := job.scaling.decisions.steered) is not None and steered.asks_for_tolerance:
        return None
    loss = next((cause for cause in round_.causes if cause.kind in _LOSSES), None)
    return None if loss is None or _has_spare(job, round_) else loss


def _has_spare(job: Job, round_: Round) -> bool:
    """A launcher that was started after the break, or in the place of a member, is no spare."""
    assert round_.broken_at is not None
    names = {seat.name for seat in round_.seats}
    others = (node for node in job.nodes.values() if node.uid not in round_.index and node.name not in names)
    return any(node.leaving is None and (node.started_at or 0.0) <= round_.broken_at for node in others)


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
