"""Enter a node into the ledger if it keeps failing its health checks (Standing)."""

from __future__ import annotations

import math

from immutables import Map
from msgspec.structs import replace

from rendezvousd.core.failures import bad_hosts
from rendezvousd.core.failures.ledger import MOST_NODES, Fault, FaultKind
from rendezvousd.core.job import Job
from rendezvousd.core.membership.fitness import BUILT_IN
from rendezvousd.core.membership.node import Node, NodeUid

UNFIT_S = 60.0  # a GPU can be reset within this time
UNFIT_TIMED = 64  # nodes at a time
JUDGED = math.inf  # in place of the time for that


def note(job: Job, uid: NodeUid, now: float) -> Job:
    """After a report of the node `uid`, start its timer if it fails a health check. If it passes all again, drop the
    timer, and withdraw its fault from the ledger."""
    node = job.nodes.get(uid)
    if node is None or node.health is None or job.ending is not None:
        return job
    timers = job.failures.unfit_due_at
    if node.health.findings:
        is_timed = uid in timers or len(timers) >= UNFIT_TIMED
        return job if is_timed else _with_timer(job, uid, now + _unfit_s(job))
    if uid in timers:
        job = _with_timer(job, uid, None)
    if node.health.is_checking:
        return job
    return bad_hosts.withdraw(job, _entries(job, node), "it is no longer unfit", now)


def due_at(job: Job) -> float | None:
    """Return when the next node has failed its health checks for long enough to be evaluated as a bad host. None: no
    such timer runs."""
    return min((at for at in job.failures.unfit_due_at.values() if at != JUDGED), default=None)


def _entries(job: Job, node: Node) -> list[Fault]:
    case = job.case_of(node)
    return [case.fault] if case is not None and case.fault.kind is FaultKind.UNFIT else []


def _unfit_s(job: Job) -> float:
    return min(UNFIT_S, job.spec.timing.join_s / 2)


def _with_timer(job: Job, uid: NodeUid, at: float | None) -> Job:
    timers = job.failures.unfit_due_at
    return replace(
        job, failures=replace(job.failures, unfit_due_at=timers.delete(uid) if at is None else timers.set(uid, at))
    )


def settle(job: Job, now: float) -> Job:
    """Enter each node in the fault ledger as a bad host that has failed its health checks for UNFIT_S, unless the check
    itself is in doubt."""
    if not job.failures.unfit_due_at:
        return job
    job = _time_again(job, now)
    for uid, at in sorted(job.failures.unfit_due_at.items()):
        if now >= at or uid not in job.nodes:
            job = _judge_unfit(job, NodeUid(uid), now)
    return _time_again(job, now)


def _time_again(job: Job, now: float) -> Job:
    """Restart the timers of all unfit nodes if the grounds for evaluating them have changed, such as whether most nodes
    are unfit. After a fault of all nodes, they recover one by one, and the last must not count as bad."""
    basis = (_are_most_unfit(job), bool(job.distrusted), bad_hosts.has_room(job, MOST_NODES))
    if basis == job.failures.unfit_basis:
        return job
    timers = Map(dict.fromkeys(job.failures.unfit_due_at, now + _unfit_s(job)))
    return replace(job, failures=replace(job.failures, unfit_due_at=timers, unfit_basis=basis))


def _are_most_unfit(job: Job) -> bool:
    return 2 * job.counts.unfit > len(job.nodes)


def _judge_unfit(job: Job, uid: NodeUid, now: float) -> Job:
    node = job.nodes.get(uid)
    if node is None or node.health is None or job.ending is not None:
        return _with_timer(job, uid, None)
    job = _with_timer(job, uid, JUDGED)
    # A site's command may be wrong, so it counts only if other nodes pass it. Built-in checks have the rule Distrust.
    is_built_in = any(finding.check in BUILT_IN - job.distrusted for finding in node.health.findings)
    if node.unfit and (is_built_in or not _are_most_unfit(job)):
        is_new = not _entries(job, node) and bad_hosts.has_room(job, node.key)
        return bad_hosts.add(job, node.key, FaultKind.UNFIT, node.unfit, now) if is_new else job
    if job.counts.unfit > 1 or not node.unfit:
        return bad_hosts.withdraw(job, _entries(job, node), "most nodes fail their checks", now)
    return job
