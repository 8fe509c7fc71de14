"""A node that reaches the arbiter but not the daemon stops its workers if the job goes on without it (Left out)."""

from __future__ import annotations

from msgspec.structs import replace

from rdzv.node.agent.membership.state import Decided, M
from rdzv.node.agent.orders import LogLine, Topic


def note(node: M, later_round: int) -> Decided[M]:
    """Treat this node's round as over, so that its workers are stopped, if the arbiter shows that `later_round` was
    sealed without it.

    Rule "Left out": A node without a daemon stops its workers if the arbiter shows a later round.
    Why: Otherwise both sides of a partition would write checkpoints.
    Checked in tests/daemon/sim/test_moving.py.

    Example: a partition cuts this node of round 2 off from the daemon, but not from etcd. It reads round 3 there, and
    stops its workers.
    """
    desired_state, group = node.desired_state, node.worker_group
    if desired_state is None or group is None or not node.is_current or later_round <= group.assignment.round:
        return node, []
    text = f"round {later_round} runs without this node, which cannot reach the daemon: stopping its workers"
    node = replace(node, signs=replace(node.signs, later_round=later_round))
    return replace(node, desired_state=replace(desired_state, active_round_uid="")), [LogLine(Topic.WARN, text)]
