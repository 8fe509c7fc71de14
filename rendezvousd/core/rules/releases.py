"""Keep nodes whose workers cannot exchange messages out of one job (Admit).

rendezvousd.common.releases has the versions. The nodes are compared with each other, and the job stores nothing. So a
job continues with a new release as soon as all nodes of the old one have left.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from rendezvousd.common.exit_codes import USAGE
from rendezvousd.common.releases import REPORTS_WIRE, cannot_mix, is_before, numbers
from rendezvousd.core.model import Departure, Job, Node, NodeReport, NodeUid
from rendezvousd.core.rules.admit import DAEMON


def refusals(job: Job, report: NodeReport) -> dict[NodeUid, Departure]:
    """Return the nodes that must leave because of this report.

    That is the reporting node if it differs from the others. But after a change of the daemon, new nodes may report
    before those that train. The new ones leave then.
    """
    node = job.nodes.get(report.uid)
    is_first_report = node is None or node.inherited
    if not is_first_report or job.ending is not None or report.leaving is not None or not _may_rescue(report):
        return {}
    first = next(_known(job), None)  # all of them agree
    if first is None or first.rescue_wire == report.rescue_wire:
        return {}
    if report.worker_group is None or any(it.member or it.worker_group is not None for it in _known(job)):
        return {report.uid: _refusal(report, first)}
    return {it.uid: _refusal(it, report) for it in _known(job)}


def _known(job: Job) -> Iterator[Node]:
    return (it for it in job.nodes.values() if not it.inherited and it.leaving is None and _may_rescue(it))


def _may_rescue(node: Node | NodeReport) -> bool:
    """Return whether the node has --rescue, or is too old to report that it has not."""
    return bool(node.rescue_wire) or is_before(node.release, REPORTS_WIRE)


def _refusal(odd: Node | NodeReport, other: Node | NodeReport) -> Departure:
    reason = cannot_mix(odd.release, f"node {other.name}", other.release, "--rescue")
    return Departure(by=DAEMON, reason=reason, exit_code=USAGE)


def oldest(members: Sequence[Node]) -> str:
    """Return `Assigned.oldest_node` for a round of these nodes."""
    by_release = {it.release: it for it in reversed(members)}
    known = {found: node for release, node in by_release.items() if (found := numbers(release)) is not None}
    node = known[min(known)] if known else None
    return "" if node is None else f"{node.release} {node.name}"
