"""Derive whether each node is ready for the next round, and count the nodes in each state (Offer).

The counts are updated when a node changes, so `settle` costs the same for 2 nodes and for 10,000.

Every change of a node goes through `update_node` or `drop_node`. A change that affects the offer states of all nodes (a
round is sealed, broken or ended) goes through `recompute`.
"""

from __future__ import annotations

import functools
import operator
from collections import Counter
from collections.abc import Collection

from immutables import Map
from msgspec.structs import astuple, replace

from rendezvousd.common.model import WorkerGroupPhase
from rendezvousd.core.job import Job
from rendezvousd.core.membership import shape
from rendezvousd.core.membership.census import NO_ENTRY, CensusEntry, Version
from rendezvousd.core.membership.fitness import BUILT_IN, unfit
from rendezvousd.core.membership.host import SitOut
from rendezvousd.core.membership.lease_math import pace
from rendezvousd.core.membership.lineup import Part
from rendezvousd.core.membership.node import NO_PROMISE, LastTask, Node, NodeUid, OfferState
from rendezvousd.core.membership.state import NodeCounts

_NO_NODE = NodeCounts()


def holds_seat(job: Job, node: Node) -> bool:
    """Return whether the node still has its seat of the last round."""
    return (
        job.round is not None
        and node.uid in job.round.index
        and node.uid not in job.round.given_up
        and node.leaving is None
    )


def offer_counts(job: Job, node: Node) -> bool:
    """Return whether the node's offer to take part in the next round is valid. Its `after` must be the uid of the last
    sealed round.

    It must name the last sealed round as over. An offer that is older, or that was assigned to that round, names an
    earlier one.

    Rule "Offer": An offer counts only if it names the last sealed round as over. It promises that no process of an
    earlier round acts in it: all have ended, or wait inside `rdzv.rounds()` for the next round.
    Why: An old offer would let a worker of an old round meet a new one.
    Checked in tests/daemon/unit/core/membership/test_sealing.py.

    For example, an offer that was made after round 2 is used up by round 3. For round 4, the node must offer again.
    """
    return node.offer is not None and node.leaving is None and node.offer.after == job.watermark.round_uid


def membership_open(job: Job, node: Node) -> bool:
    """Return whether the node had a seat in the last round and has not reported how its membership ended.

    It may have started processes that it has not reported yet.
    """
    return job.round is not None and node.uid in job.round.index and node.uid not in job.round.ends


def resumes(job: Job, node: Node) -> bool:
    """Return whether the node's workers belong to the round of an earlier daemon that `job.recovering` describes. They
    may keep running meanwhile."""
    return (
        job.recovering is not None
        and node.leaving is None
        and node.worker_group is not None
        and node.worker_group.round_uid == job.recovering.uid
    )


def offer_state(job: Job, node: Node) -> OfferState:
    """Classify the node for the next round, by its last report: RUNNING in the present round, BUSY with workers that
    must stop, READY with a valid offer, or else UNREADY."""
    if job.running is not None and holds_seat(job, node):
        return OfferState.RUNNING
    if job.recovering is not None and resumes(job, node):
        return OfferState.RUNNING
    if node.alive or (job.ending is None and membership_open(job, node)):
        return OfferState.BUSY
    if offer_counts(job, node) and not (job.running is not None and node.gets_ready):  # no round is broken for it yet
        return OfferState.READY
    return OfferState.UNREADY


def update_node(job: Job, node: Node, now: float) -> Job:
    """Store `node` in `job.nodes`, after deriving its offer state and its deadline, and update the job's counts by the
    difference. The same job is returned if nothing has changed."""
    before = job.nodes.get(node.uid)
    if (counted := _entry(node)) != node.counted:
        node = replace(node, counted=counted)
    node = _derive(job, node, now)
    if before is not None and before == node:
        return job
    counts = _moved(job.counts, before, node)
    domains = shape.moved(job.domains, size, before, node) if (size := job.spec.segment_size) else job.domains
    nodes = job.nodes.set(node.uid, node)
    parts = _moved_part(job, job.parts, node, before, node)
    census = job.census.moved(NO_ENTRY if before is None else before.counted, node.counted)
    scan_at = sooner(job.scan_at, node)
    return replace(job, nodes=nodes, counts=counts, parts=parts, domains=domains, census=census, scan_at=scan_at)


def _entry(node: Node) -> CensusEntry:
    if (program := node.program) is None or node.leaving is not None:
        return NO_ENTRY
    version = Version(node.spec.role, program.name, program.content) if program.content else None
    if node.worker_group is None:
        return CensusEntry(version, new=node.call)
    return CensusEntry(version, agreed=node.call if program.is_agreed else None)


def drop_node(job: Job, uid: NodeUid) -> Job:
    """Remove the node `uid` from `job.nodes` and from the job's counts. An unknown uid changes nothing."""
    node = job.nodes.get(uid)
    if node is None:
        return job
    domains = shape.moved(job.domains, size, node, None) if (size := job.spec.segment_size) else job.domains
    parts = _moved_part(job, job.parts, node, node, None)
    counts, census = _moved(job.counts, node, None), job.census.moved(node.counted, NO_ENTRY)
    return replace(job, nodes=job.nodes.delete(uid), counts=counts, parts=parts, domains=domains, census=census)


def recompute(job: Job, now: float, silence_s: float = 0.0) -> Job:
    """Derive the offer state and the deadline of every node again, and all counts, as after a round has begun or
    broken. `silence_s`: after this time a silent node is lost, if that is longer than a lease."""
    scan_at, domains, size = None, job.domains, job.spec.segment_size
    if size and not domains.nodes:  # as in a job that was just read
        domains = shape.count(job.nodes.values(), size)
    nodes = job.nodes.mutate()
    parts = Map[Part, NodeCounts]()
    for uid, old in job.nodes.items():
        node = nodes[uid] = _derive(job, old, now, restart=True, silence_s=silence_s)
        scan_at = sooner(scan_at, node)
        parts = _moved_part(job, parts, node, None, node)
        if size:
            domains = shape.moved(domains, size, old, node)
    derived = nodes.finish()
    return replace(
        job, nodes=derived, counts=_count(list(derived.values())), parts=parts, domains=domains, scan_at=scan_at
    )


def recount(job: Job) -> NodeCounts:
    """Count all nodes from scratch, so that tests can compare the result with `job.counts`."""
    return _count(list(job.nodes.values()))


def stop_due_at(job: Job, node: Node, now: float, silence_s: float = 0.0) -> float:
    """Return the deadline for the workers of `node` to be gone, if their stop begins now: its stop grace, its health
    checks, and a lease or `silence_s`, whichever is longer."""
    lease_s = pace(job.spec.timing, len(job.nodes)).lease_s
    return now + node.spec.stop_grace_s + _check_s(node) + max(lease_s, silence_s)


def _check_s(node: Node) -> float:
    """Return how long the health checks of this node may take."""
    return 0.0 if node.health is None else node.health.limit_s


def _derive(job: Job, node: Node, now: float, *, restart: bool = False, silence_s: float = 0.0) -> Node:
    """Return `node` with `offer_state`, `member`, `unfit`, `is_outside` and `due_at` computed for this job. `restart`
    starts its deadline again even if its offer state is the same. `silence_s`: as in `recompute`.

    A silent node is lost before its deadline, because its loss may be the root cause.
    """
    new, member = offer_state(job, node), holds_seat(job, node)
    if node.health is not None or node.unfit:
        why = "" if new is OfferState.RUNNING else unfit(node.health, job.distrusted)
        node, member = node if why == node.unfit else replace(node, unfit=why), member and not why
    if job.outvoted or node.is_outside:
        is_outside = new is OfferState.READY and node.counted.version in job.outvoted
        node, member = replace(node, is_outside=is_outside), member and not is_outside
    is_same = new is node.offer_state and node.uid in job.nodes
    if is_same and (not restart or node.overdue):
        return node if member == node.member else replace(node, member=member)
    due_at = None
    if new is OfferState.BUSY:
        due_at = stop_due_at(job, node, now, silence_s)
    elif new is OfferState.UNREADY and job.gathering:
        due_at = now + job.spec.timing.offer_s + _check_s(node)
    state_at = node.state_at if is_same else now
    promise = node.promise if new is OfferState.RUNNING else NO_PROMISE
    return replace(
        node, offer_state=new, member=member, state_at=state_at, due_at=due_at, overdue=False, promise=promise
    )


def _in_part(node: Node | None) -> NodeCounts:
    """Return what the node adds to the counts of its role or service, with True for 1."""
    if node is None:
        return _NO_NODE
    state = node.offer_state
    usable = node.usable
    member = node.member and not node.overdue
    is_ready = state is OfferState.READY
    is_running = state is OfferState.RUNNING
    is_newcomer = is_ready and usable and not member
    is_unready = state is OfferState.UNREADY and usable
    is_busy = state is OfferState.BUSY and not node.overdue
    last_task = node.last_task if is_busy and not node.inherited else LastTask.NONE
    sits_out = node.cooling_until_at is not None and node.leaving is None
    group = node.worker_group
    return NodeCounts(
        usable=usable,
        members=member,
        members_ready=member and is_ready,
        holders=member and node.keeps_state,
        newcomers_ready=is_newcomer,
        returning=is_newcomer and group is not None and node.has_got_ready,
        unready=is_unready,
        getting_ready=is_unready and node.gets_ready,
        training=is_running and group is not None and group.phase is WorkerGroupPhase.RUNNING,
        linked=is_running and node.is_linked,
        promised=node.member and bool(node.promise.call or node.promise.refusal),
        refused=node.member and bool(node.promise.refusal),
        busy=is_busy,
        inherited=is_busy and node.inherited,
        undecided=last_task is LastTask.UNDECIDED,
        finishing=last_task is LastTask.RUNS,
        sitting_out=sits_out,
        suspended=sits_out and node.sits_out is not SitOut.UNREACHABLE,
        seen=node.outcome_seen,
        unfit=bool(node.unfit),
    )


def _in_job(node: Node | None) -> NodeCounts:
    """Return what the node adds to the counts of its whole job, without `failing`."""
    own = _in_part(node)
    if node is None or not node.spec.is_service:
        return own
    return NodeCounts(
        busy=own.busy,
        inherited=own.inherited,
        sitting_out=own.sitting_out,
        suspended=own.suspended,
        seen=own.seen,
        unfit=own.unfit,
    )


def _exchanged(counts: NodeCounts, old: NodeCounts, new: NodeCounts, times: int = 1) -> NodeCounts:
    """Return `counts` after this number of nodes have changed what they add to it."""
    if old == new:
        return counts
    sums = map(operator.add, astuple(counts), _differences(old, new, times))
    return replace(NodeCounts(*sums), failing=counts.failing)


@functools.lru_cache(maxsize=256)
def _differences(old: NodeCounts, new: NodeCounts, times: int) -> tuple[int, ...]:
    """Return the change of each field before `failing`. It is cached, because most nodes make the same change."""
    return tuple(times * (plus - minus) for minus, plus in zip(astuple(old)[:-1], astuple(new), strict=False))


def _moved_part(
    job: Job, parts: Map[Part, NodeCounts], node: Node, before: Node | None, after: Node | None
) -> Map[Part, NodeCounts]:
    """Update the counts of the role or the service of `node`, which has changed from `before` to `after`. None stands
    for a node that is not in the job. Jobs without roles and services keep no such counts."""
    if not node.spec.is_service and not job.lineup.roles:
        return parts
    part = node.spec.part
    return parts.set(part, _exchanged(parts.get(part, _NO_NODE), _in_part(before), _in_part(after)))


def _moved(counts: NodeCounts, before: Node | None, after: Node | None) -> NodeCounts:
    """Return `counts` after one node has changed from `before` to `after`. None stands for a node that is not in the
    job."""
    counts = _exchanged(counts, _in_job(before), _in_job(after))
    failing = counts.failing
    if before is not None and before.health is not None:
        failing = _failing(failing, before, -1)
    if after is not None and after.health is not None:
        failing = _failing(failing, after, +1)
    return counts if failing is counts.failing else replace(counts, failing=failing)


def _count(nodes: Collection[Node]) -> NodeCounts:
    counts, failing = _NO_NODE, _NO_NODE.failing
    for own, times in Counter(map(_in_job, nodes)).items():  # most nodes add the same
        counts = _exchanged(counts, _NO_NODE, own, times)
    for node in nodes:
        if node.health is not None:
            failing = _failing(failing, node, +1)
    return replace(counts, failing=failing)


def _failing(failing: Map[str, int], node: Node, sign: int) -> Map[str, int]:
    for finding in node.health.findings if node.health is not None else ():
        if finding.check in BUILT_IN:
            count = failing.get(finding.check, 0) + sign
            failing = failing.set(finding.check, count) if count else failing.delete(finding.check)
    return failing


def sooner(scan_at: float | None, node: Node) -> float | None:
    """Return the earlier of `scan_at` and the next deadline of this node."""
    for at in (None if node.overdue else node.due_at, node.cooling_until_at):
        if at is not None and (scan_at is None or at < scan_at):
            scan_at = at
    return scan_at
