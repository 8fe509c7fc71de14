"""Keep nodes whose workers cannot exchange messages out of one job (Admit).

rendezvousd.common.releases has the versions. The nodes are compared with each other, and the job stores nothing. So a
job continues with a new release as soon as all nodes of the old one have left.
"""

from __future__ import annotations

from collections.abc import Iterator

from rendezvousd.common.exit_codes import USAGE
from rendezvousd.core.job import Job
from rendezvousd.core.membership.admit import DAEMON
from rendezvousd.core.membership.node import Departure, Node, NodeReport, NodeUid


def refusals(job: Job, report: NodeReport) -> dict[NodeUid, Departure]:
    """Return the nodes that must leave because their release cannot exchange the messages of `--rescue` with that of
    the other nodes, each with its refusal.

    That is the reporting node if it differs from the others. But after a change of the daemon, new nodes may report
    before those that train. The new ones leave then.
    """
    node = job.nodes.get(report.uid)
    is_first_report = node is None or node.inherited
    if not is_first_report or job.ending is not None or report.leaving is not None or not report.rescue_wire:
        return {}
    first = next(_known(job), None)  # all of them agree
    if first is None or first.rescue_wire == report.rescue_wire:
        return {}
    if report.worker_group is None or any(it.member or it.worker_group is not None for it in _known(job)):
        return {report.uid: _refusal(report, first)}
    return {it.uid: _refusal(it, report) for it in _known(job)}


def _known(job: Job) -> Iterator[Node]:
    return (it for it in job.nodes.values() if not it.inherited and it.leaving is None and it.rescue_wire)


def _refusal(odd: Node | NodeReport, other: Node | NodeReport) -> Departure:
    reason = (
        f"this node has release {odd.release}, and node {other.name} has release {other.release}; with --rescue, "
        "they cannot share a job: stop all its nodes, and start them with the same release"
    )
    return Departure(by=DAEMON, reason=reason, exit_code=USAGE)
