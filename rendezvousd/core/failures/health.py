"""What the health checks of its nodes mean for a job (Distrust, Hardware).

membership/fitness.py keeps a node that fails a check from a seat.
"""

from __future__ import annotations

from heapq import nsmallest

from msgspec.structs import replace

from rendezvousd.common.model import MISTAKE, NO_RESUME, NO_RETRY
from rendezvousd.common.text import NAMES_MAX, first_few
from rendezvousd.core.job import Examined, Job
from rendezvousd.core.membership.cause import Cause, CauseKind
from rendezvousd.core.membership.counts import update_node
from rendezvousd.core.membership.fitness import CONSEQUENCES
from rendezvousd.core.membership.node import Node
from rendezvousd.core.round import Round


def distrust(job: Job, now: float) -> Job:
    """Put each built-in health check that most nodes fail into `job.distrusted`, so that it keeps no node from a seat.
    A single node is never most.

    Rule "Distrust": A built-in check that more than half of the nodes fail, and at least two, is ignored with a
    warning.
    Why: A check that misreads a platform must not stop its jobs.
    Checked in tests/daemon/unit/core/failures/test_health.py.

    For example, 3 of 4 nodes fail the check "nvlink". All four get seats, and print a warning.
    """
    if not job.counts.failing and not job.distrusted:
        return job
    checks = frozenset(check for check, count in job.counts.failing.items() if count > max(1, len(job.nodes) / 2))
    if checks == job.distrusted:
        return job
    job = replace(job, distrusted=checks)
    for node in list(job.nodes.values()):
        if node.health is not None and node.health.findings:
            job = update_node(job, node, now)
    return job


def examine(job: Job, round_: Round, _now: float) -> Examined:
    """Blame a member whose health checks prove a fault of its hardware, or add what they have seen to the cause.

    Rule "Hardware": The root cause of a failure waits for the health checks of the members. If one proves a fault, no
    restart is used.
    Why: `--max-restarts` limits the faults of a script.
    Checked in tests/daemon/unit/core/failures/test_health.py.

    A link or port that went down in this round explains only hangs and broken collectives. A worker that fails with its
    own exception is not excused by the hardware of another node, nor by an Xid that can be harmless.

    For example, a worker dies of a CUDA error, and the check of its node finds a GPU that has fallen off the bus. The
    cause becomes HARDWARE.
    """
    cause, *others = round_.causes
    if (
        not cause.kind.is_failure
        or job.failures.peer_check.round_uid == round_.uid
        or (cause.failure and cause.failure.kind in (NO_RETRY, MISTAKE, NO_RESUME))
    ):
        return job, None
    # A worker that has failed by itself is not explained by the hardware of another node.
    is_own = cause.kind is CauseKind.WORKER_FAILED and not (cause.failure and cause.failure.likely_secondary)
    uids = [cause.uid] if is_own else [cause.uid, *(seat.uid for seat in round_.members)]
    for node in (job.nodes[uid] for uid in uids if uid in job.nodes):
        if fault := _fault(job, node, round_):
            own = next((it for it in round_.causes if it.uid == node.uid and it.kind.is_failure), cause)
            text = f"node {node.name} has a hardware fault: {fault}; {own.text}"
            is_its = own.uid == node.uid
            failure = replace(own.failure, likely_secondary=False, kind="") if own.failure and is_its else None
            found = Cause(kind=CauseKind.HARDWARE, at=cause.at, text=text, uid=node.uid, name=node.name)
            return job, (replace(found, failure=failure, by_chaos=own.by_chaos), *others)
    event = _event(job.nodes[cause.uid], round_) if cause.uid in job.nodes else ""
    if not event or event in cause.text:
        return job, None
    return job, (replace(cause, text=f"{cause.text}; {event}"), *others)


def _event(node: Node, round_: Round) -> str:
    is_about_it = node.worker_group is not None and node.worker_group.round_uid == round_.uid
    return node.health.event if node.health is not None and is_about_it else ""


def _fault(job: Job, node: Node, round_: Round) -> str:
    """Return the events and the failed health checks that prove that the hardware of `node` has failed in `round_`, as
    a text. Empty: there is no proof."""
    if node.health is None:
        return ""
    events = [_event(node, round_)] if node.health.is_fault else []
    findings = [it.text for it in node.health.findings if it.check not in job.distrusted | CONSEQUENCES]
    return "; ".join(filter(None, [*events, *findings]))


def explain(job: Job) -> str:
    """Return a text that begins with "; " and names the nodes that fail a health check, with the reasons. Empty: none
    does."""
    if not job.counts.unfit:
        return ""
    nodes = nsmallest(NAMES_MAX, (it for it in job.nodes.values() if it.unfit), key=lambda it: it.arrival)
    texts = first_few([f"{it.name} is unfit: {it.unfit}" for it in nodes], "are unfit", total=job.counts.unfit)
    return "".join(f"; {text}" for text in texts)


def notice(job: Job) -> str:
    """Return a warning for each health check that is ignored because most nodes fail it, one on each line."""
    return "\n".join(
        f"{job.counts.failing[check]} of {len(job.nodes)} nodes fail the health check {check!r}: it is ignored"
        for check in sorted(job.distrusted)
    )
