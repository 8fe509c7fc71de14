"""When a hosted daemon gives the lead to another node (Hand over, Unreachable leader, Lead moves first).

A leader that reaches the arbiter but not its peers would keep the lead, lose all other nodes, and fail a healthy job or
train alone.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from rendezvousd.core.job import Job
from rendezvousd.core.membership.node import Node, NodeUid


def is_cut_off(job: Job, lost: Collection[NodeUid], hears: Callable[[NodeUid], bool], handed_over: str) -> bool:
    """Return whether a leader that can move must resign instead of storing the loss of the nodes `lost`, because it
    reaches fewer than half of the members. `hears` returns whether it reaches a node. `handed_over`: the uid of the
    last round in which a leader has resigned for this reason.

    Rule "Hand over": A daemon that moves resigns instead of storing a loss if it reaches fewer than half of the
    members. This happens once in each round, or again after all members have returned.
    Why: A leader that is cut off from its peers would fail a healthy job. A true last survivor must still go on.
    Checked in tests/daemon/sim/test_moving.py.

    For example, the leader's host loses its link to the three other members. It resigns, and they elect a daemon among
    themselves.
    """
    round_ = job.round
    if round_ is None or job.ending is not None or round_.uid == handed_over:
        return False
    if not any(uid in round_.index and uid not in round_.given_up for uid in lost):
        return False
    members = [seat.uid for seat in round_.members if seat.uid not in round_.given_up or seat.uid in lost]
    return 2 * sum(map(hears, members)) < len(members)


def is_unreachable(job: Job, reached: int, callers: int) -> bool:
    """Return whether the leader must resign, because the `callers` nodes that cannot reach it could form a larger round
    than the `reached` nodes that can. If neither side is larger, it resigns only if it has too few nodes for any round.

    Rule "Unreachable leader": Nodes that cannot reach a live leader leave calls in the arbiter. The leader resigns if
    they could form a larger round than the nodes that it has. This happens once for each launcher.
    Why: A first node with a wrong address would keep all others waiting.
    Checked in tests/daemon/sim/test_moving.py.
    """
    if job.ending is not None:
        return False
    return min(callers, job.spec.wanted_nodes) > reached or (callers == reached and 0 < reached < job.spec.min_nodes)


def may_succeed(node: Node | None) -> bool:
    """Return whether `node` may host the next daemon: it is in the job, and neither leaves nor is being drained."""
    return node is not None and node.leaving is None and node.drain is None


def moves_first(job: Job, host: Node | None) -> bool:
    """Return whether the lead must leave the hosting node now, because this node is drained.

    Rule "Lead moves first": A daemon that moves resigns as soon as its node is drained, if it has a successor.
    Why: The node may disappear before its workers have saved their state.
    Checked in tests/daemon/e2e/test_moving_daemon.py.
    """
    return job.ending is None and host is not None and host.drain is not None and host.leaving is None
