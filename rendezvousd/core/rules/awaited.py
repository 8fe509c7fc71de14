"""Wait for more nodes than a round needs, if a smaller one would change the training (Started nodes, Fixed shards)."""

from __future__ import annotations

from msgspec.structs import replace

from rendezvousd.core import shape
from rendezvousd.core.model import Job, Node
from rendezvousd.core.work import ResizeCost, Work

STARTED_S = 600.0  # a cold node may need minutes to import its image
SIZE_MIN_S = 60.0
_OF_LAST_CALL = frozenset({"last_call_s", "last_call_max_s"})


def note(job: Job, node: Node, work: Work) -> Job:
    """Return the job with what this node's report means for these waits."""
    known = job.work
    if work.started_nodes > known.started_nodes:
        known = replace(known, started_nodes=work.started_nodes)
    if work.snapshot_nodes > known.snapshot_nodes:
        known = replace(known, snapshot_nodes=work.snapshot_nodes)
    if work.has_shards and not known.has_shards:
        known = replace(known, has_shards=True)
    group = node.worker_group
    cost_s = 0 if work.recap is None else work.recap.resize_cost_s
    if cost_s and group is not None and group.round_uid == job.watermark.round_uid:
        last = known.resize_cost
        if last is None or last.round != group.round or cost_s < last.seconds:
            known = replace(known, resize_cost=ResizeCost(group.round, cost_s))
    return job if known is job.work else replace(job, work=known)


def until_at(job: Job) -> float | None:
    """Return the instant before which no smaller round is sealed. None: no node is awaited."""
    return _started_until_at(job) or _size_until_at(job)


def explain(job: Job) -> str:
    """Return why nodes are awaited, as the end of a longer line. Empty: none is."""
    if _started_until_at(job) is not None:
        return f"; srun has started {job.work.started_nodes} (last_call_timeout)"
    return "" if _size_until_at(job) is None else f"; the last snapshot fits only {_fitting_nodes(job)} nodes"


def lacks_nodes(job: Job) -> bool:
    """Return whether too few nodes stay for a round that could resume. Looks at every node during an agreed stop.

    Rule "All write": If no next round can form, each node writes its shards to storage at once.
    Why: The scheduler may end the other nodes next, with less time than their writes take.
    Checked in tests/daemon/unit/core/rules/test_awaited.py.
    """
    if not job.work.has_shards or job.round is None or job.ending is not None:
        return False
    if job.running is None:
        return job.short_at is not None or shape.usable(job) < _fitting_nodes(job)
    if job.running.stop is None:
        return False
    drained = [node.uid for node in job.nodes.values() if node.drain is not None]
    return shape.usable_without(job, drained) < job.spec.min_nodes


def _started_until_at(job: Job) -> float | None:
    """Return the end of the wait for launchers that have not arrived, or are not ready yet.

    Rule "Started nodes": The first round waits up to ten minutes for the launchers that `srun` has started, unless the
    user has set the last call.
    Why: A trainer keeps the global batch of its first round.
    Checked in tests/daemon/unit/core/rules/test_awaited.py.
    """
    if job.round is not None or not job.work.started_nodes:
        return None
    if job.enough_at is None or not _OF_LAST_CALL.isdisjoint(job.spec.given):
        return None
    limit_at = job.enough_at + STARTED_S
    services = sum(counts.usable for part, counts in job.parts.items() if part.is_service)
    if job.arrivals - services < job.work.started_nodes:
        return limit_at
    return min(limit_at, job.last_arrival_at + job.spec.timing.last_call_max_s) if job.counts.unready else None


def _size_until_at(job: Job) -> float | None:
    """Return the end of the wait for the size of the snapshot. A first round knows no cost.

    Rule "Fixed shards": If its snapshot fits only one size, a job waits for that size for as long as going back would
    cost, at least a minute and at most the join timeout.
    Why: A smaller round would go back to the script's checkpoint.
    Checked in tests/daemon/unit/core/rules/test_awaited.py.
    """
    since_at = job.enough_at if job.round is None else job.round.broken_at
    if since_at is None or shape.seatable(job) >= _fitting_nodes(job):
        return None
    cost_s = 0 if job.work.resize_cost is None else job.work.resize_cost.seconds
    return since_at + min(max(cost_s, SIZE_MIN_S), job.spec.timing.join_s)


def _fitting_nodes(job: Job) -> int:
    """Return the only number of nodes that can load the snapshot. 0: any can, or the job may not have that many."""
    cost = job.work.resize_cost
    if job.round is None:
        nodes = job.work.snapshot_nodes
    else:
        nodes = len(job.round.seats) if cost is not None and cost.round == job.round.number else 0
    return nodes if nodes <= job.spec.wanted_nodes else 0
