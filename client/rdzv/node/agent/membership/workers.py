"""The phases of a node's workers in one round, and the facts that move them.

    STARTING → RUNNING → SUCCEEDED
       │          ├───→ DRAINED                  the workers have saved their state after an agreed stop
       │          ├───→ FAILED                   a worker failed; the other workers of the node are stopped
       └──────────┴───→ STOPPING → STOPPED       the round broke, the node leaves, or its store was lost
                        └────────→ LEASE_EXPIRED no daemon renewed the lease

A group has `terminated` when none of its processes is left. Only then may the node offer itself for the next round.
"""

from __future__ import annotations

from msgspec.structs import replace

from rdzv.node.agent.facts import WorkerEnded, WorkersGone
from rdzv.node.agent.membership.state import M, Member
from rdzv.node.agent.model import Failure, WorkerGroup, later
from rendezvousd.common.model import ALONE, WorkerGroupPhase

FAILURES_MAX = 8  # a node with 64 workers need not report 64 times what the first failures show
LIVE = (WorkerGroupPhase.STARTING, WorkerGroupPhase.RUNNING)


def started(group: WorkerGroup, now: float) -> WorkerGroup:
    """Move the group from STARTING to RUNNING, and set `started_at`, when all of its processes exist."""
    return replace(group.moved({WorkerGroupPhase.STARTING: WorkerGroupPhase.RUNNING}), started_at=now)


def ended(group: WorkerGroup, fact: WorkerEnded) -> WorkerGroup:
    """Add the worker to `group.ended`, and keep the greatest step. `succeeded` or `failed` then changes the phase."""
    counted_step, counts_from_round = fact.counted
    group = replace(group, counted_step=counted_step, counts_from_round=counts_from_round)
    return replace(group, ended=group.ended | {fact.local_rank}, step=later(group.step, fact.step))


def is_success(node: Member, fact: WorkerEnded) -> bool:
    """Return whether the worker has exited with 0. That is a failure for a service with `--ready-command`, which must
    serve until it is stopped."""
    return fact.exit_code == 0 and fact.signal == 0 and not node.config.has_ready_check


def was_stopped(group: WorkerGroup, fact: WorkerEnded) -> bool:
    """Return whether the worker has ended after the order to stop. Its exit code then counts as no failure."""
    return group.stop_at is not None and fact.at >= group.stop_at


def succeeded(group: WorkerGroup, fact: WorkerEnded) -> WorkerGroup:
    """Note that one worker has exited with 0. After the last one, the group is SUCCEEDED, or DRAINED if a worker has
    ended at an agreed stop."""
    group = replace(group, finished=True, stopped=group.stopped or fact.stopped)
    if group.stop_at is None:  # a script closes its connections before it exits, so its victims are quicker
        failures = (replace(it, kind=ALONE) if it.victim and not it.kind else it for it in group.failures)
        group = replace(group, failures=tuple(failures))
    if len(group.ended) < group.assignment.slots:
        return group
    return group.moved(dict.fromkeys(LIVE, WorkerGroupPhase.DRAINED if group.stopped else WorkerGroupPhase.SUCCEEDED))


def failed(group: WorkerGroup, failure: Failure) -> WorkerGroup:
    """Move the group to FAILED, and add `failure`. The group keeps its earliest FAILURES_MAX failures, sorted by
    time."""
    failures = sorted((*group.failures, failure), key=lambda each: each.ended_at)
    return replace(group, phase=WorkerGroupPhase.FAILED, failures=tuple(failures[:FAILURES_MAX]))


def gone(node: M, group: WorkerGroup, fact: WorkersGone, now: float) -> M:
    """Complete an ordered stop: no process of `group` is left. STOPPING becomes STOPPED, or LEASE_EXPIRED if the end of
    the lease has caused the stop."""
    end = WorkerGroupPhase.LEASE_EXPIRED if group.lease_expired else WorkerGroupPhase.STOPPED
    group = replace(group.moved({WorkerGroupPhase.STOPPING: end}), step=later(group.step, fact.step))
    return terminate(node, group, now)


def stopped_from_outside(node: M, group: WorkerGroup, now: float) -> M:
    """End a group whose workers torch's agent has stopped without our order. The report of STOPPED breaks the round for
    all nodes, and uses no restart."""
    return terminate(node, replace(group.moved(dict.fromkeys(LIVE, WorkerGroupPhase.STOPPED)), stop_at=now), now)


def terminate(node: M, group: WorkerGroup, now: float) -> M:
    """Store `group` as `terminated`, end its lease, and set `idle_at`. The node may then offer itself again."""
    return replace(node, worker_group=replace(group, terminated=True), worker_lease=None, idle_at=now)
