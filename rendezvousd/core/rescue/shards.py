"""Wait for the number of nodes that the shards of the last snapshot fit (Fixed shards, All write)."""

from __future__ import annotations

from msgspec.structs import replace

from rendezvousd.core.job import Job
from rendezvousd.core.membership import shape, waits
from rendezvousd.core.membership.node import Node
from rendezvousd.core.membership.sealing import started_until_at
from rendezvousd.core.rescue.state import ResizeCost
from rendezvousd.core.work import Work

SIZE_MIN_S = 60.0


def note(job: Job, node: Node, work: Work) -> Job:
    """Record from a node's `work` whether the job's snapshots are sharded, which number of nodes can load them, and
    what a round of another size would lose."""
    known = job.rescue
    if work.for_rescue.snapshot_nodes > known.snapshot_nodes:
        known = replace(known, snapshot_nodes=work.for_rescue.snapshot_nodes)
    if work.has_shards and not known.has_shards:
        known = replace(known, has_shards=True)
    group = node.worker_group
    cost_s = 0 if work.for_failures.recap is None else work.for_failures.recap.resize_cost_s
    if cost_s and group is not None and group.round_uid == job.watermark.round_uid:
        last = known.resize_cost
        if last is None or last.round != group.round or cost_s < last.seconds:
            known = replace(known, resize_cost=ResizeCost(group.round, cost_s))
    return job if known is job.rescue else replace(job, rescue=known)


def wait_of(job: Job) -> waits.Wait | None:
    """Return the job's wait, as membership decides it. A round that is not full also waits for launchers that `srun`
    has started, or for the size that the snapshot fits."""
    return waits.wait_of(job, (started_until_at(job) or _size_until_at(job)) if job.gathering else None)


def explain(job: Job) -> str:
    """Return a text that begins with "; " and says why the next round waits for more nodes than `min_nodes`. Empty: it
    does not."""
    if started_until_at(job) is not None:
        return f"; srun has started {job.started_nodes} (last_call_timeout)"
    return "" if _size_until_at(job) is None else f"; the last snapshot fits only {_fitting_nodes(job)} nodes"


def lacks_nodes(job: Job) -> bool:
    """Return whether a job with sharded snapshots keeps too few nodes for a round that could resume from them. Each
    node then writes its shards to storage at once. It looks at every node during an agreed stop.

    Rule "All write": If no next round can form, each node writes its shards to storage at once.
    Why: The scheduler may end the other nodes next, with less time than their writes take.
    Checked in tests/daemon/unit/core/rescue/test_awaited.py.
    """
    if not job.rescue.has_shards or job.round is None or job.ending is not None:
        return False
    if job.running is None:
        return job.short_at is not None or shape.usable(job) < _fitting_nodes(job)
    if job.running.stop is None:
        return False
    drained = [node.uid for node in job.nodes.values() if node.drain is not None]
    return shape.usable_without(job, drained) < job.spec.min_nodes


def _size_until_at(job: Job) -> float | None:
    """Return until when the next round waits for the only number of nodes that can load the last snapshot. None: enough
    are ready, or any size can. A first round waits the least time, because it knows no cost.

    Rule "Fixed shards": If its snapshot fits only one size, a job waits for that size for as long as going back would
    cost, at least a minute and at most the join timeout.
    Why: A smaller round would go back to the script's checkpoint.
    Checked in tests/daemon/unit/core/rescue/test_awaited.py.

    For example, a snapshot fits only 4 nodes, and a round of 3 would repeat 5 minutes. The job waits 5 minutes for a
    fourth node.
    """
    since_at = job.enough_at if job.round is None else job.round.broken_at
    if since_at is None or shape.seatable(job) >= _fitting_nodes(job):
        return None
    cost_s = 0 if job.rescue.resize_cost is None else job.rescue.resize_cost.seconds
    return since_at + min(max(cost_s, SIZE_MIN_S), job.spec.timing.join_s)


def _fitting_nodes(job: Job) -> int:
    """Return the only number of nodes that can load the snapshot. 0: any can, or the job may not have that many."""
    cost = job.rescue.resize_cost
    if job.round is None:
        nodes = job.rescue.snapshot_nodes
    else:
        nodes = len(job.round.seats) if cost is not None and cost.round == job.round.number else 0
    return nodes if nodes <= job.spec.wanted_nodes else 0
