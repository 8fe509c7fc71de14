"""Keep what operators have decided, across daemons and for launchers that come back (Decisions last)."""

from __future__ import annotations

from msgspec.structs import replace

from rendezvousd.common.decisions import REMOVALS_KEPT, Decisions, Removal, Steered
from rendezvousd.core.job import Job
from rendezvousd.core.membership.cause import CauseKind
from rendezvousd.core.membership.node import Node, NodeReport
from rendezvousd.core.settings import Limits


def note_options(job: Job) -> Job:
    """Record the job's present sizes and `max_restarts` as a decision of an operator. Nodes keep it, and return it to
    the next daemon."""
    job = _with(job, steered=_steered(job))
    return replace(job, scaling=replace(job.scaling, has_learned_options=False))


def note_same_training(job: Job, *, is_on: bool) -> Job:
    """Record that an operator has set `same_training`. Without it, the sizes that trainers have asked for are void."""
    job = _with(job, ends_same_training=not is_on)
    return job if is_on else replace(job, node_counts=(), scaling=replace(job.scaling, refused_counts=frozenset()))


def note_removal(job: Job, node: Node, by: str, reason: str) -> Job:
    """Record that the operator `by` has removed `node`, so that a launcher that comes back with its name can be shown
    why."""
    others = (removal for removal in job.scaling.decisions.removals if removal.node_name != node.name)
    removal = Removal(node_name=node.name, text=f"{by}: {reason}" if reason else by)
    return _with(job, removals=(*others, removal)[-REMOVALS_KEPT:])


def note_store(job: Job) -> Job:
    """Record that the job has written to its own key-value store, so that a daemon without memory notices the loss of
    that content."""
    return job if job.scaling.decisions.has_store else _with(job, has_store=True)


def inherit(job: Job, old: Job) -> Job:
    """Copy into a new `job` what operators have decided about its predecessor `old`, for its launchers: that they
    closed it, or which nodes they removed."""
    cause = None if old.ending is None else old.ending.cause
    closed = cause.text if cause is not None and cause.kind is CauseKind.OPERATOR else ""
    removals = old.scaling.decisions.removals if old.ending is None else ()
    return _with(job, closed=closed, removals=removals) if closed or removals else job


def adopt(job: Job, report: NodeReport, limits: Limits) -> Job:
    """Take over the operators' decisions that the reporting node has kept from an earlier daemon, if they are newer
    than the job's. They may change `job.spec`.

    Rule "Decisions last": Nodes keep the options that an operator has set, and return them to the next daemon. Options
    that this daemon has stored, or has got from an operator, come first.
    Why: A job outlives a daemon without memory, and would otherwise fail at its old `--max-restarts`.
    Checked in tests/daemon/sim/test_decisions.py.

    For example, an operator raises `--max-restarts` from 3 to 10, and the daemon restarts. The first node that returns
    restores the 10.
    """
    if report.work is None or report.watermark.job_uid != job.uid or report.uid not in job.nodes:
        return job
    if job.lineup.awaits_options:
        return job
    kept = report.work.for_scaling.decisions
    if kept.number <= job.scaling.decisions.number:
        return note_store(job) if kept.has_store else job
    kept = replace(kept, has_store=kept.has_store or job.scaling.decisions.has_store)
    steered = kept.steered
    if job.submitted is not None and not job.scaling.has_learned_options:
        kept = replace(kept, steered=_steered(job))
    elif steered is not None and _fits(job, steered, limits):
        spec = replace(
            job.spec,
            min_nodes=steered.min_nodes,
            max_nodes=steered.max_nodes,
            max_restarts=steered.max_restarts,
            target_nodes=steered.target_nodes,
            scale_grace_s=steered.grace_ms / 1000,
        )
        job = replace(job, spec=spec, submitted=job.agreed, scaling=replace(job.scaling, has_learned_options=True))
    return replace(job, scaling=replace(job.scaling, decisions=kept))


def are_kept(job: Job) -> bool:
    """Return whether any node of the job would return the operators' decisions to the next daemon. Nodes of stock
    torchrun do not."""
    return any(node.work is not None for node in job.nodes.values())


def _fits(job: Job, steered: Steered, limits: Limits) -> bool:
    sizes = (steered.min_nodes, steered.target_nodes or steered.max_nodes, steered.max_nodes)
    is_ordered = 1 <= sizes[0] <= sizes[1] <= sizes[2] <= limits.nodes_per_job
    return is_ordered and not any(size % job.spec.unit for size in sizes)


def _steered(job: Job) -> Steered:
    return Steered(
        min_nodes=job.spec.min_nodes,
        max_nodes=job.spec.max_nodes,
        max_restarts=job.spec.max_restarts,
        target_nodes=job.spec.target_nodes,
        grace_ms=round(job.spec.scale_grace_s * 1000),
    )


def _with(job: Job, **changes: object) -> Job:
    decisions: Decisions = replace(job.scaling.decisions, number=job.scaling.decisions.number + 1, **changes)
    return replace(job, scaling=replace(job.scaling, decisions=decisions))
