"""The stop of a round: when a node's workers may no longer run, and the order that ends them."""

from __future__ import annotations

import signal

from msgspec.structs import replace

from rdzv.node.agent.membership import workers
from rdzv.node.agent.membership.state import Decided, M, Member
from rdzv.node.agent.model import Ended, WorkerGroup
from rdzv.node.agent.orders import Stop
from rendezvousd.common.model import WorkerGroupPhase

OWN_END_S = 3.0


def may_run(node: Member, group: WorkerGroup) -> bool:
    """Return whether the processes of `group` may go on: their round is the active one, nothing on this node has ended
    it, and the node stays in the job.

    It is also False after a success, because the node may not offer itself before all leftovers of its workers are
    gone. Example: a reply names no active round after a failure on another node, so this node stops its workers.
    """
    is_over = group.cannot_continue or group.phase in (WorkerGroupPhase.SUCCEEDED, WorkerGroupPhase.DRAINED)
    return node.is_current and not is_over and not node.leaving_for_good and not group.stop_missed


def begin(
    node: M, group: WorkerGroup, now: float, *, grace_s: float, save_s: float, given_up: frozenset[int]
) -> Decided[M]:
    """Move `group` to STOPPING, and order its `Stop` with these three fields. The workers get the signal that has made
    the node leave, or else SIGTERM. A group that has started no process terminates at once, without an order."""
    if not group.spawned:
        return workers.terminate(node, group.moved(dict.fromkeys(workers.LIVE, WorkerGroupPhase.STOPPED)), now), []
    stop = Stop(
        round_uid=group.round_uid,
        signal=int((node.leaving.signal if node.leaving is not None else 0) or signal.SIGTERM),
        grace_s=grace_s,
        next_round=group.phase is not WorkerGroupPhase.SUCCEEDED and not node.leaving_for_good,
        save_s=save_s,
        given_up=given_up,
        own_end_s=OWN_END_S if _fails_by_itself(node, group) else 0.0,
    )
    group = replace(group.moved(dict.fromkeys(workers.LIVE, WorkerGroupPhase.STOPPING)), stop_at=now)
    return replace(node, worker_group=group), [stop]


def _fails_by_itself(node: Member, group: WorkerGroup) -> bool:
    """Return whether another node has ended a job without fault tolerance. torchrun sends no signal then, so the
    workers get the error of their collective, and run their `finally` and `atexit`."""
    latest = node.final_status if isinstance(node.final_status, Ended) else node.desired_state
    cause = None if latest is None else latest.cause
    is_of_node = cause is not None and bool(cause.node_uid)
    return node.config.ends_with_loss and node.leaving is None and group.phase in workers.LIVE and is_of_node
