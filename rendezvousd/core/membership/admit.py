"""Admit a new node to its job, or refuse it (Admit)."""

from __future__ import annotations

from msgspec.structs import replace

from rendezvousd.common.exit_codes import RUN_AGAIN, USAGE
from rendezvousd.common.services import needs_text
from rendezvousd.core.job import Job
from rendezvousd.core.membership import all_lost
from rendezvousd.core.membership.counts import drop_node
from rendezvousd.core.membership.job_spec import JobSpec
from rendezvousd.core.membership.node import Departure, Node, NodeReport, NodeUid
from rendezvousd.core.settings import Limits

DAEMON = "rendezvousd"
# The keys of --rdzv-conf that set these.
OPTIONS = {
    "join_s": "join_timeout",
    "last_call_s": "last_call_timeout",
    "last_call_max_s": "last_call_max",
    "growth_delay_s": "growth_delay",
    "growth_delay_max_s": "growth_delay_max",
    "heartbeat_s": "heartbeat",
    "lease_s": "lease",
    "short_round_s": "short_round",
}
_NOT_SET = "not set"


def admit(job: Job, report: NodeReport, limits: Limits, now: float) -> tuple[Job, Node | None]:
    """Create the `Node` for a launcher's first report, and count its arrival. The caller adds it to `job.nodes`. A node
    with other options, or one beyond `limits.nodes_per_job`, is entered in `job.gone` instead, and None is returned for
    it.

    Rule "Admit": A node whose options agree with the job's is admitted until the job ends. Otherwise it is refused, and
    the text names each difference.
    Why: Nodes with different options would form rounds that no user asked for.
    Checked in tests/daemon/unit/core/membership/test_admit.py.

    For example, a node with `--nnodes=4` is refused by a job with `--nnodes=2:4`, and exits with the usage error.
    """
    difference = other_options(job, report)
    if difference and job.ending is None:  # a node that arrives after the end only receives the outcome
        reason = f"{difference}; give all nodes of the job the same options"
        gone = Departure(by=DAEMON, reason=reason, exit_code=USAGE)
        return block(job, report.uid, gone, limits), None
    if job.lineup.awaits_options and not report.spec.is_service and job.ending is None:
        return block(job, report.uid, Departure(by=DAEMON, reason=report.unfit, exit_code=USAGE), limits), None
    if len(job.nodes) >= limits.nodes_per_job:
        reason = f"job {job.run_id!r} has {len(job.nodes)} nodes, the limit of this daemon (--max-nodes-per-job)"
        return block(job, report.uid, Departure(by=DAEMON, reason=reason, exit_code=RUN_AGAIN), limits), None
    node = Node(
        uid=report.uid, name=report.name, arrival=job.arrivals, spec=report.spec, started_at=report.started_at(now)
    )
    job = all_lost.admitted(job, report.uid, report.name, now)
    if job.provisional_until_at and now < limits.first_round_delay_s:
        until_at = float(limits.first_round_delay_s)
        job = replace(job, expects_until_at=until_at, provisional_until_at=max(job.provisional_until_at, until_at))
    return replace(job, arrivals=job.arrivals + 1, last_arrival_at=now), node


def block(job: Job, uid: NodeUid, departure: Departure, limits: Limits) -> Job:
    """Move the node `uid` from `job.nodes` to `job.gone`, so that it is never admitted again. Beyond
    `limits.tombstones`, the oldest entry of `job.gone` is dropped."""
    gone = job.gone.set(uid, replace(departure, order=job.departures))
    if len(gone) > limits.tombstones:
        gone = gone.delete(min(gone, key=lambda u: gone[u].order))
    return replace(drop_node(job, uid), gone=gone, departures=job.departures + 1)


def nnodes(min_nodes: int, max_nodes: int) -> str:
    """Return the value of --nnodes as users write it."""
    return f"{min_nodes}" if min_nodes == max_nodes else f"{min_nodes}:{max_nodes}"


def other_options(job: Job, report: NodeReport) -> str:
    """Return how the options in `report` differ from the job's, including `--needs`, for people. Empty: they agree, or
    the node is a service, which has no options of the job."""
    if report.spec.is_service or job.lineup.awaits_options:
        return ""
    parts = [disagreement(job.agreed, report.job_spec)]
    if job.lineup.needs != report.needs:
        ours, theirs = (needs_text(needs) or "not set" for needs in (job.lineup.needs, report.needs))
        parts.append(f"--needs is {ours} in this job, {theirs} on this node")
    return "; ".join(filter(None, parts))


def disagreement(job: JobSpec, node: JobSpec) -> str:
    """Return how a node's options differ from the job's, for people. Empty if they agree.

    A duration that the node does not set is a default of its daemon and not an option. The job's value applies, because
    the job may have begun on a daemon with other options.
    """
    if job is node:
        return ""
    parts = []
    for name, ours, theirs in (
        ("--nnodes", nnodes(job.min_nodes, job.max_nodes), nnodes(node.min_nodes, node.max_nodes)),
        ("--max-restarts", job.max_restarts, node.max_restarts),
        ("--on-daemon-loss", job.on_daemon_loss.value, node.on_daemon_loss.value),
        ("--node-multiple", job.node_multiple, node.node_multiple),
        ("${N/world_size} over --nproc-per-node", job.dividend or _NOT_SET, node.dividend or _NOT_SET),
        ("--segment-size", job.segment_size or _NOT_SET, node.segment_size or _NOT_SET),
        ("grow", job.grow.value, node.grow.value),
    ):
        if ours != theirs:
            parts.append(f"{name} is {ours} in this job, {theirs} on this node")
    for name in node.given:
        ours, theirs = getattr(job.timing, name), getattr(node.timing, name)
        if round(ours * 1000) != round(theirs * 1000):  # a lease is stored as a quotient
            default = "" if name in job.given else " by default"
            parts.append(f"{OPTIONS.get(name, name)} is {ours:g} in this job{default}, {theirs:g} on this node")
    return "; ".join(parts)
