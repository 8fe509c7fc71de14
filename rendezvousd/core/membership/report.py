"""Take the report of a node into its job (Admit, Offer).

A report has the node's whole state, so the first one is the join, and a repeated one changes nothing. Its steps are:

1. `catch_up`: learn from the node what an earlier daemon has decided
2. `join`: admit the node if it is new
3. member_ends.py: if it is a member, note whether its workers have failed or ended
4. `record`: store its state and its offer, from which counts.py derives whether it is ready
5. `finish`: let it go if it leaves

core/on_report.py calls them in this order, and gives the report to the other folders between them.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from rendezvousd.common.model import StopPromise, WorkerGroupPhase
from rendezvousd.core.job import Job
from rendezvousd.core.membership import leaves, recover, worker_lease
from rendezvousd.core.membership.admit import admit, block
from rendezvousd.core.membership.counts import update_node
from rendezvousd.core.membership.node import NO_PROMISE, Departure, Node, NodeReport, NodeUid, OfferState
from rendezvousd.core.settings import Limits


def is_ignored(job: Job, report: NodeReport) -> bool:
    """Return whether the node has left for good, so that its report must not bring it back."""
    return report.uid in job.gone and not leaves.is_still_busy(job, report)


def catch_up(job: Job, report: NodeReport, now: float) -> Job:
    """Correct the job by what this node knows better: a later round, an older job with this run id, or that its own
    workers still live although the job counts it as gone."""
    if report.uid in job.gone:
        job = leaves.take_back(job, report, now)
    if recover.yields_to(job, report, now):
        job = recover.yield_to(job, report, now)
    return recover.merge_watermark(job, report, now)


def join(
    job: Job, report: NodeReport, refusals: Mapping[NodeUid, Departure], limits: Limits, now: float
) -> tuple[Job, Node | None]:
    """Return the job and the reporting node, or None if the node is refused. `record` adds a new node to `job.nodes`.

    `refusals`: nodes that must go because of this report. The reporting node may be among them.
    """
    for uid, refusal in refusals.items():
        job = leaves.leave(job, uid, refusal, limits, now) if uid in job.nodes else block(job, uid, refusal, limits)
    if report.uid in job.nodes or report.uid in refusals:
        return job, job.nodes.get(report.uid)
    return admit(job, report, limits, now)


def record(job: Job, node: Node, report: NodeReport, now: float) -> Job:
    """Copy the report into the entry of `node` in `job.nodes`. It also counts for a recovery and for a worker lease."""
    is_running = report.worker_group is not None and report.worker_group.phase is WorkerGroupPhase.RUNNING
    node = replace(
        node,
        worker_group=report.worker_group,
        offer=report.offer,
        outcome_seen=job.ending is not None and report.outcome_seen == job.uid,
        submission=report.submission,
        entry=report.entry,
        command=report.command,
        release=report.release,
        rescue_wire=report.rescue_wire,
        in_process=report.in_process,
        reached=report.reached,
        health=report.health,
        description=report.description or node.description,
        paths=report.paths or node.paths,
        host=report.host,
        machine=report.machine,
        hosts_daemon=report.hosts_daemon,
        inherited=False,
        promise=_promise(job, report),
        unreachables=0 if is_running else node.unreachables,
    )
    return worker_lease.release(recover.add_report(update_node(job, node, now), report, now), report)


def finish(job: Job, before: Node, report: NodeReport, limits: Limits, now: float) -> Job:
    """Let the node leave if it wants to or must. If it has just become ready beside a running round, start the growth
    delay again. `before`: the node before `record`."""
    was_ready = before.offer_state is OfferState.READY
    if not was_ready and job.nodes[report.uid].offer_state is OfferState.READY and job.running is not None:
        job = replace(job, last_arrival_at=now)
    if report.leaving is not None or before.leaving is not None:
        return leaves.leave(job, report.uid, Departure(by=before.name, reason=report.leaving or ""), limits, now)
    return job


def _promise(job: Job, report: NodeReport) -> StopPromise:
    """Return the call of `should_stop()` that the node promises not to pass, if the promise is about the running or
    recovered round in which it has a seat. Otherwise return NO_PROMISE."""
    round_, worker_group = job.running or job.recovering, report.worker_group
    about_it = round_ is not None and worker_group is not None and worker_group.round_uid == round_.uid
    was_lost = job.running is not None and report.uid in job.running.given_up
    return report.promise if about_it and not was_lost else NO_PROMISE
