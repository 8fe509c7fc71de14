"""Name the node that saves the last finished step of a broken round (Rescue).

    the round breaks → each armed node reports the step that it holds → the one with the greatest step writes → outcome

The other holders keep their workers until there is an outcome, so one of them can take over. The plan is not stored:
a new leader adopts a node that reports that it writes. rdzv.node.agent.rescue has the node's part, and all time limits.
"""

from __future__ import annotations

from msgspec.structs import replace

from rendezvousd.common.model import RescuePlan, RescueState
from rendezvousd.core.job import Job
from rendezvousd.core.membership.node import Node, NodeUid
from rendezvousd.core.round import Round

_ABLE = (RescueState.HOLDS, RescueState.WRITES)
_ENDED = (RescueState.SAVED, RescueState.FAILED)
# A file system that hangs, or a write that exhausts the memory, would cost its time once for each node.
WRITERS_MAX = 3


def plan_of(job: Job) -> RescuePlan | None:
    """Return which node writes the last step of the job's last round, and with which outcome. None: no node has offered
    to rescue that round."""
    plan = job.rescue.plan
    return plan if plan is not None and job.round is not None and plan.round_uid == job.round.uid else None


def goes_on(job: Job) -> bool:
    """Return whether the last round has broken, and nodes keep their workers for its rescue."""
    is_broken = job.round is not None and job.round.broken_at is not None and job.recovering is None
    return is_broken and job.ending is None and job.counts.undecided + job.counts.finishing > 0


def settle(job: Job) -> Job:
    """After a round has broken, name the node that writes its last finished step in `job.rescue.plan`, replace a writer
    that fails, and record the outcome.

    Rule "Rescue": With `--rescue`, each node of a broken round reports the step that its workers hold. When all have
    answered, the daemon names the node with the greatest step, or one that writes already. The others keep their
    workers until there is an outcome, and take over if the writer dies, stalls or cannot write. Three nodes try at
    most, and only one if the state itself is at fault. The next round, a drained node until its deadline, and a worker
    lease wait while the file grows.
    Why: Survivors may be a step apart, and two writers would double the load on the file system.
    Checked in tests/daemon/unit/core/rescue/test_rescue.py.

    For example, a holds step 7 and b step 8, so b writes. If b dies meanwhile, a writes step 7.
    """
    round_, before = job.round, plan_of(job)
    if job.ending is not None or round_ is None or round_.broken_at is None:
        return job
    plan = before or RescuePlan(round_uid=round_.uid)
    writer = job.nodes.get(NodeUid(plan.writer))
    state = RescueState.NONE if writer is None else _state(writer, round_)
    is_behind = writer is not None and state is RescueState.HOLDS and _step(writer) < plan.step
    if plan.outcome or (state in _ABLE and not is_behind) or not (job.counts.finishing or plan.writer):
        return job
    others_may_try = job.counts.finishing or job.counts.undecided or job.counts.inherited
    if is_behind:
        plan = _after_lost_step(job, round_, plan)
    elif writer is not None and state in _ENDED and not (_is_local(writer) and others_may_try):
        plan = _ended_by(writer, plan)
    elif job.counts.undecided or job.counts.inherited or not job.counts.finishing:
        plan = replace(plan, writer="")
    else:
        plan = _choose(job, round_, replace(plan, writer=""))
    return job if plan == before else replace(job, rescue=replace(job.rescue, plan=plan))


def _choose(job: Job, round_: Round, plan: RescuePlan) -> RescuePlan:
    """Name the best node as the writer of the rescue in `plan`, now that all have reported the steps that they hold. If
    that node has finished, or WRITERS_MAX nodes have tried, set the outcome instead. It looks at every node, once for
    each writer.

    It does not go by seats: a daemon without memory has none for a member that returns late.
    """
    nodes = [node for node in job.nodes.values() if _state(node, round_) in (*_ABLE, *_ENDED)]
    best = max(nodes, key=lambda node: _preference(node, round_), default=None)
    if best is None:
        return plan
    if _state(best, round_) in _ENDED:
        return _ended_by(best, plan)
    if len(plan.writers) >= WRITERS_MAX and _state(best, round_) is RescueState.HOLDS:
        return replace(plan, outcome=f"nothing is rescued: {WRITERS_MAX} nodes have not finished the write")
    writers = plan.writers | {best.uid}
    is_last = len(writers) >= WRITERS_MAX  # no node may take over, so any step is better than none
    return replace(plan, writer=best.uid, step=0 if is_last else max(map(_step, nodes)), writers=writers)


def _after_lost_step(job: Job, round_: Round, plan: RescuePlan) -> RescuePlan:
    """Choose the writer of the rescue again, because its worker with the greatest step has died. Its other workers may
    be behind those of another node."""
    chosen = _choose(job, round_, plan)
    if chosen.writer != plan.writer:
        return chosen
    return replace(plan, step=_step(job.nodes[NodeUid(plan.writer)]))


def _step(node: Node) -> int:
    """Return the training step that the workers of `node` hold for a rescue. 0: none, or it has begun to write."""
    return 0 if node.work is None else node.work.for_rescue.rescue.step


def _preference(node: Node, round_: Round) -> tuple[int, ...]:
    """Return the sort key by which the writer of a rescue is chosen; the greatest wins. A node that has finished or is
    writing comes first. Otherwise the greatest step counts, because survivors may be a step apart. A node that could
    not write comes last."""
    assert node.work is not None
    it = node.work.for_rescue.rescue
    seat = round_.index.get(node.uid, len(round_.seats) + node.arrival)
    return it.state is RescueState.SAVED, not _is_local(node), it.state, it.step, node.drain is None, -seat


def _is_local(node: Node) -> bool:
    """Return whether the write of this node has failed for a reason that other nodes may not have."""
    return (
        node.work is not None and node.work.rescue_state is RescueState.FAILED and node.work.for_rescue.rescue.is_local
    )


def _state(node: Node, round_: Round) -> RescueState:
    group = node.worker_group
    if node.work is None or group is None or group.round_uid != round_.uid or node.overdue:
        return RescueState.NONE
    return node.work.rescue_state


def _ended_by(node: Node, plan: RescuePlan) -> RescuePlan:
    assert node.work is not None
    it = node.work.for_rescue.rescue
    return replace(plan, writer=node.uid, outcome=f"on {node.name}, {it.text}", saved=it.state is RescueState.SAVED)
