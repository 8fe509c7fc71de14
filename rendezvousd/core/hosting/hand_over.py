"""When a hosted daemon gives the lead to another node (Hand over, Unreachable leader, Lead moves first).

A leader that reaches the arbiter but not its peers would keep the lead, lose all other nodes, and fail a healthy job or
train alone.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from rendezvousd.core.job import Job
from rendezvousd.core.membership.node import Node, NodeUid


def is_cut_off(job: Job, lost: Collection[NodeUid], hears: Callable[[NodeUid], bool], handed_over: str) -> bool:
    """Return whether the leader must resign instead of storing these losses: it hears fewer than half of the members.
    `handed_over`: the last round in which a leader has done so. It happens once for each round, so that a true last
    survivor goes on.

    Rule "Hand over": A daemon that moves resigns instead of storing a loss if it reaches fewer than half of the
    members. This happens once in each round, or again after all members have returned.
    Why: A leader that is cut off from its peers would fail a healthy job. A true last survivor must still go on.
    Checked in tests/daemon/sim/test_moving.py.
    """
    round_ = job.round
    if round_ is None or job.ending is not None or round_.uid == handed_over:
        return False
    if not any(uid in round_.index and uid not in round_.given_up for uid in lost):
        return False
    members = [seat.uid for seat in round_.members if seat.uid not in round_.given_up or seat.uid in lost]
    return 2 * sum(map(hears, members)) < len(members)


def is_unreachable(job: Job, reached: int, callers: int) -> bool:
    """Return whether the leader must resign, because the nodes that cannot reach it could form a larger round than
    those that can. If neither side is larger, it resigns only if it has too few nodes for any round.

    Rule "Unreachable leader": Nodes that cannot reach a live leader leave calls in the arbiter. The leader resigns if
    they could form a larger round than the nodes that it has. This happens once for each launcher.
    Why: A first node with a wrong address would keep all others waiting.
    Checked in tests/daemon/sim/test_moving.py.
    """
    if job.ending is not None:
        return False
    return min(callers, job.spec.wanted_nodes) > reached or (callers == reached and 0 < reached < job.spec.min_nodes)


def may_succeed(node: Node | None) -> bool:
    """Return whether the daemon may move to this node."""
    return node is not None and node.leaving is None and node.drain is None


def moves_first(job: Job, host: Node | None) -> bool:
    """Return whether the lead must leave the hosting node now, because this node is drained.

    Rule "Lead moves first": A daemon that moves resigns as soon as its node is drained, if it has a successor.
    Why: The node may disappear before its workers have saved their state.
    Checked in tests/daemon/e2e/test_moving_daemon.py.
    """
    return job.ending is None and host is not None and host.drain is not None and host.leaving is None
