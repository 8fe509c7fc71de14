"""A node that fails a health check gets no seat (Health gate, Degraded, Distrust, Hardware).

An unfit node keeps its offer and its findings in each report, so it returns with the first report without them. Whether
it is unfit is derived in `counts`, like its offer state.
"""

from __future__ import annotations

import math
from collections import Counter
from heapq import nsmallest

from immutables import Map
from msgspec.structs import replace

from rendezvousd.common.model import MISTAKE, NO_RETRY
from rendezvousd.common.text import NAMES_MAX, first_few
from rendezvousd.core import shape
from rendezvousd.core.counts import update_node
from rendezvousd.core.differences import is_stranger
from rendezvousd.core.health import CONSEQUENCES
from rendezvousd.core.model import Cause, CauseKind, Examined, Job, Node, OfferState, Round


def distrust(job: Job, now: float) -> Job:
    """Return the job that ignores each built-in check that most of its nodes fail. A single node is never most.

    Rule "Distrust": A built-in check that more than half of the nodes fail, and at least two, is ignored with a
    warning.
    Why: A check that misreads a platform must not stop its jobs.
    Checked in tests/daemon/unit/core/rules/test_health.py.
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


def without_degraded(job: Job, able: list[Node], size: int, doubted: str = "") -> list[Node]:
    """Return the nodes for a round of this size, without the degraded ones that it does not need. Newcomers go first,
    then high ranks. A member whose workers hold the state of the training stays. `doubted`: the uid of a member that
    yields to a sound spare, and to no other.

    Rule "Degraded": A node with a weaker finding, such as a port that is down, gets a seat unless a sound spare can
    take it.
    Why: Only a proven fault may stop a job.
    Checked in tests/daemon/unit/core/rules/test_health.py.
    """
    if len(able) <= size:
        return able
    ranks = job.round.index if job.round is not None else Map()
    flaws = _flaws(job, able, doubted)
    degraded = [node for node in able if any(flaws[node.uid])]
    if not degraded:
        return able
    degraded.sort(key=lambda node: (flaws[node.uid], not node.member, ranks.get(node.uid, 0), node.arrival))
    degraded.reverse()
    unit = 1 if able[0].spec.is_service else job.spec.segment_size or 1
    domains = Counter(it.domain for it in able)
    seats, out = sum(count - count % unit for count in domains.values()), set()
    for node in degraded:
        fewer = seats if domains[node.domain] % unit else seats - unit
        if fewer >= size:
            seats = fewer
            domains[node.domain] -= 1
            out.add(node.uid)
    return [it for it in able if it.uid not in out]


def _flaws(job: Job, able: list[Node], doubted: str) -> dict[str, tuple[bool, bool, float, bool, int]]:
    """Return for each node whether it has another command or size, how unsound it is, whether it has another
    description, and for a spare how often it has failed again. The worst flaw is first.

    Rule "Like spares": A spare with the workers, the role and the description of the members gets a seat before others.
    Why: A script may need its number of ranks.
    Checked in tests/daemon/sim/test_bad_hosts.py.
    """
    severities = {node.uid: _severity(job, node, doubted) for node in able}
    staying = {node.uid for node in able if node.member and not severities[node.uid]}
    records = job.hosts.by_host()
    seats = () if job.round is None else job.round.services if able[0].spec.is_service else job.round.seats
    free = [seat for seat in seats if seat.uid not in staying] or seats
    sizes = {(seat.slots, seat.role) for seat in free}
    descriptions = {node.description for node in able if node.member and node.description}
    flaws: dict[str, tuple[bool, bool, float, bool, int]] = {}
    for node in able:
        has_other_size = bool(sizes) and not node.member and (node.spec.slots, node.spec.role) not in sizes
        differs = bool(descriptions and node.description) and node.description not in descriptions
        repeats = 0 if node.member else len(records.get(node.key, [])[1:])
        flaws[node.uid] = (is_stranger(job, node), has_other_size, severities[node.uid], differs, repeats)
    return flaws


def _severity(job: Job, node: Node, doubted: str) -> float:
    """Return how much speaks against a seat for this node, as in Standing. 0: nothing."""
    if node.member and node.work is not None and node.work.holds_state:
        return 0.0
    if node.uid == doubted:
        return math.ulp(0.0)
    retry = job.vitals.retry
    is_replaced = node.uid == job.work.replaced or (retry is not None and retry.replaces(node.key))
    if is_replaced or (node.health is not None and node.health.is_degraded):
        return math.inf
    case = job.case_of(node)
    return 0.0 if case is None or (node.member and node.is_stranded) else case.severity


def has_spare_for(job: Job, node: Node) -> bool:
    """Return whether a sound spare could take the seat of this member in the next round."""
    able = [it for it in job.nodes.values() if it.usable and (it.member or it.offer_state is OfferState.READY)]
    if node.spec.is_service or job.lineup.places:
        able = [it for it in able if it.spec.part == node.spec.part]
        size = sum(it.member for it in able)
    else:
        able = [it for it in able if not it.spec.is_service]
        size = shape.fit(job, min(job.spec.wanted_nodes, len(able)))
    return all(it.uid != node.uid for it in without_degraded(job, able, size, node.uid))


def awaits_check(job: Job, node: Node) -> bool:
    """Return whether the root cause of the broken round waits for the health check of this member."""
    cause = job.round.cause if job.round is not None else None
    return node.health is not None and node.health.is_checking and cause is not None and cause.kind.is_failure


def examine(job: Job, round_: Round, _now: float) -> Examined:
    """Blame a member whose health checks prove a fault of its hardware, or add what they have seen to the cause.

    Rule "Hardware": The root cause of a failure waits for the health checks of the members. If one proves a fault, no
    restart is used.
    Why: `--max-restarts` limits the faults of a script.
    Checked in tests/daemon/unit/core/rules/test_health.py.

    A link or port that went down in this round explains only hangs and broken collectives. A worker that fails with its
    own exception is not excused by the hardware of another node, nor by an Xid that can be harmless.
    """
    cause, *others = round_.causes
    if (
        not cause.kind.is_failure
        or job.peer_check.round_uid == round_.uid
        or (cause.failure and cause.failure.kind in (NO_RETRY, MISTAKE))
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
    """Return the proof that the hardware of this member has failed in the round. Empty: there is none."""
    if node.health is None:
        return ""
    events = [_event(node, round_)] if node.health.is_fault else []
    findings = [it.text for it in node.health.findings if it.check not in job.distrusted | CONSEQUENCES]
    return "; ".join(filter(None, [*events, *findings]))


def explain(job: Job) -> str:
    """Return which nodes are unfit and why, as the end of a longer line. Empty: none is."""
    if not job.counts.unfit:
        return ""
    nodes = nsmallest(NAMES_MAX, (it for it in job.nodes.values() if it.unfit), key=lambda it: it.arrival)
    texts = first_few([f"{it.name} is unfit: {it.unfit}" for it in nodes], "are unfit", total=job.counts.unfit)
    return "".join(f"; {text}" for text in texts)


def notice(job: Job) -> str:
    """Return a warning for each check that is ignored, one on each line."""
    return "\n".join(
        f"{job.counts.failing[check]} of {len(job.nodes)} nodes fail the health check {check!r}: it is ignored"
        for check in sorted(job.distrusted)
    )
