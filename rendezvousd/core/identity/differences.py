"""Warnings for all nodes of a round about differences that are allowed but are mostly mistakes."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from rendezvousd.common.durations import age_text
from rendezvousd.common.text import NAMES_MAX, listed
from rendezvousd.common.text_tags import OF_COMMANDS, OF_SUBMISSIONS
from rendezvousd.core.job import Job
from rendezvousd.core.membership.command import first_difference
from rendezvousd.core.membership.member_ends import cure_for_shared
from rendezvousd.core.membership.node import Node
from rendezvousd.core.membership.state import MembershipEnd


def differences(nodes: Iterable[Node]) -> str:
    """Return warnings if `nodes` belong to different submissions, run different commands, or announce one address from
    several hosts, one on each line. Unknown values do not count as different. Empty: there are none."""
    ordered = sorted(nodes, key=lambda node: node.arrival)
    return "\n".join(filter(None, (_submissions(ordered), _entries(ordered), _addresses(ordered))))


def continuation(job: Job, now: float) -> str:
    """Return a warning if only new launchers train in the next round, because their user may expect a new job."""
    if job.round is None or any(seat.uid in job.nodes for seat in job.round.seats):
        return ""
    age = age_text(job.status.age_s + now - job.began_at)
    return (
        f"this run continues job {job.run_id!r}, which began {age} ago; "
        f"it keeps its store, and has used {job.watermark.restarts_used} of {job.spec.max_restarts} restarts; "
        "for a new job, give another --rdzv-id"
    )


def repetition(job: Job) -> str:
    """Return a warning if the next round follows one in which a node had succeeded."""
    last = job.round
    if last is None:
        return ""
    names = [seat.name for seat in last.seats if last.ends.get(seat.uid) is MembershipEnd.SUCCEEDED]
    if not names:
        return ""
    return f"{listed(names)} had succeeded in round {last.number}; all nodes now run the script again"


def _submissions(nodes: Sequence[Node]) -> str:
    groups = _groups(nodes, lambda node: node.submission)
    if len(groups) < 2:
        return ""
    parts = [f"{token} ({_names(those)})" for token, those in list(groups.items())[:NAMES_MAX]]
    return (
        f"{OF_SUBMISSIONS} {len(groups)} submissions: {', '.join(parts)}; "
        "if they are different jobs, give each its own --rdzv-id"
    )


def _entries(nodes: Sequence[Node]) -> str:
    """Return a warning that names the nodes whose script or arguments differ from those of the first node to arrive.
    Empty: none does."""
    first, *others = _groups(nodes, lambda node: node.entry).values() or [[]]
    if not others:
        return ""
    different = [node for those in others for node in those]
    where = first_difference(different[0].command, first[0].command)
    differ = "differs" if len(different) == 1 else "differ"
    return f"{OF_COMMANDS}: {_names(different)} {differ} from {_names(first)}{where}"


def _addresses(nodes: Sequence[Node]) -> str:
    """Return a warning if nodes on different hosts announce the same address, because they cannot both be reached. Two
    launchers on one host may share its address."""
    warnings = []
    announced = _groups(nodes, lambda node: node.offer.address if node.offer is not None else "")
    for address, those in announced.items():
        hosts = _groups(those, _host) if len(those) > 1 else {}
        if len(hosts) > 1 and len({node.name for node in those}) > 1:
            warnings.append(
                f"{_names(those)} announce the same address: {address}; "
                f"they connect from {', '.join(list(hosts)[:NAMES_MAX])}; {cure_for_shared(address)}"
            )
    return "; ".join(warnings[:NAMES_MAX])


def _host(node: Node) -> str:
    """Return the address that a node connects from. At a daemon on localhost, this is the one that it announces."""
    return node.offer.address if node.offer is not None and node.host in ("127.0.0.1", "::1") else node.host


def _groups(nodes: Iterable[Node], value: Callable[[Node], str]) -> dict[str, list[Node]]:
    """Group `nodes` by the result of `value`, in order of arrival. Nodes with an empty result are left out."""
    groups: dict[str, list[Node]] = {}
    for node in nodes:
        if found := value(node):
            groups.setdefault(found, []).append(node)
    return groups


def _names(nodes: Sequence[Node]) -> str:
    return listed(list(dict.fromkeys(node.name for node in nodes)))
