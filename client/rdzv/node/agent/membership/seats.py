"""The seat: when a node accepts the daemon's assignment, and what it does before its workers start."""

from __future__ import annotations

from msgspec.structs import replace

from rdzv.node.agent import messages
from rdzv.node.agent.membership import services, workers
from rdzv.node.agent.membership.lease import WorkerLease
from rdzv.node.agent.membership.state import Decided, M, Member
from rdzv.node.agent.model import Assignment, WorkerGroup
from rdzv.node.agent.orders import DropStore, LogLine, Order, ReachMaster, Topic
from rendezvousd.common.model import WorkerGroupPhase


def new_seat(node: Member) -> Assignment | None:
    """Return the seat in the active round if the node must take it now. None: it has none, has taken it before, still
    has processes of an earlier round, or leaves."""
    desired = node.desired_state
    if desired is None or node.leaving_for_good or not isinstance(desired.status, Assignment) or not node.no_processes:
        return None
    seat, last = desired.status, node.worker_group
    # Round numbers only grow, so this seat was taken before if its number is not greater than the last one.
    is_taken = last is not None and seat.round <= last.assignment.round
    return seat if seat.round_uid == desired.active_round_uid and not is_taken else None


def take(node: M, group: WorkerGroup, now: float, *, first: list[Order], announcement: LogLine) -> Decided[M]:
    """Make `group` the node's worker group, begin its lease, use up the offer, and order the start of the workers.

    The first node of the round keeps its offered store as the round's store. If it has lost that store, it reports so
    and starts nothing. Another node drops its offer, and checks that it reaches the round's store before it starts
    workers. The orders in `first`, and then the line `announcement`, precede the start.
    """
    seat, offer = group.assignment, node.offer
    node = replace(_with_lease(node, seat), offer=None)
    if offer is not None and offer.port is not None and offer.offer_id == seat.master_offer_id:
        node, spawn = services.spawn_when_ready(replace(node, hosted=offer.offer_id), group, now)
        return node, [*first, announcement, *spawn]
    # Each offer is assigned at most once, so an offer that is not this round's store is of no use.
    drops: list[Order] = [] if offer is None else [DropStore(offer.offer_id)]
    if seat.group_rank == 0:
        group = replace(group, phase=WorkerGroupPhase.STOPPED, store_lost=True)
        return workers.terminate(node, group, now), [*drops, *first, LogLine(Topic.WARN, messages.own_store_lost(seat))]
    if not seat.store_served or seat.service:
        node, spawn = services.spawn_when_ready(node, group, now)
        return node, [*drops, *first, announcement, *spawn]
    own_port = (offer.port or 0) if offer is not None else 0
    reach = ReachMaster(round_uid=seat.round_uid, addr=seat.master_addr, port=seat.master_port, own_port=own_port)
    return replace(node, worker_group=group), [*drops, *first, announcement, reach]


def _with_lease(node: M, seat: Assignment) -> M:
    """Begin the workers' lease for `seat`, counted from the heartbeat whose reply has brought it. Only
    `--on-daemon-loss=stop` has such leases."""
    desired = node.desired_state
    if not node.config.has_worker_lease or desired is None:
        return node
    lease = WorkerLease(round_uid=seat.round_uid)
    return replace(node, worker_lease=lease.renewed(desired.active_round_uid, desired.sent_at or 0.0, desired.lease_s))


def master_reached(node: M, group: WorkerGroup, now: float) -> Decided[M]:
    """Start the workers after the node has reached the round's bootstrap store, unless the round is over by now."""
    waits = group.phase is WorkerGroupPhase.STARTING and not group.spawned and not group.terminated
    if not waits or not node.is_current or node.leaving_for_good:
        return node, []
    return services.spawn_when_ready(node, group, now)


def master_unreachable(node: M, group: WorkerGroup, error: str, now: float) -> Decided[M]:
    """End a group that has no workers yet, because the node cannot reach the round's bootstrap store. The next report
    has `master_unreachable`, which breaks the round."""
    if group.phase is not WorkerGroupPhase.STARTING or group.spawned:
        return node, []
    group = replace(group, phase=WorkerGroupPhase.STOPPED, master_unreachable=True)
    return workers.terminate(node, group, now), [LogLine(Topic.WARN, error)]
