"""Name the node that saves the last finished step of a broken round (Rescue).

    the round breaks → each armed node reports the step that it holds → the one with the greatest step writes → outcome

The other holders keep their workers until there is an outcome, so one of them can take over. The plan is not stored:
a new leader adopts a node that reports that it writes. rdzv.node.agent.rescue has the node's part, and all time limits.
"""

from __future__ import annotations

from msgspec.structs import replace

from rendezvousd.common.model import RescuePlan, RescueState
from rendezvousd.core.model import Job, Node, NodeUid, Round

_ABLE = (RescueState.HOLDS, RescueState.WRITES)


def plan_of(job: Job) -> RescuePlan | None:
    """Return the rescue of the last round. None: no node has offered one."""
    plan = job.work.rescue
    return plan if plan is not None and job.round is not None and plan.round_uid == job.round.uid else None


def settle(job: Job) -> Job:
    """Return the job with the writer or the outcome of its rescue, as far as they can be known."""
    round_, plan = job.round, plan_of(job)
    if job.ending is not None or round_ is None or round_.broken_at is None or (plan is not None and plan.outcome):
        return job
    writer = job.nodes.get(NodeUid(plan.writer)) if plan is not None else None
    state = RescueState.NONE if writer is None else _state(writer, round_)
    if state in _ABLE or (not job.counts.rescuers and (plan is None or not plan.writer)):
        return job
    if writer is not None and state in (RescueState.SAVED, RescueState.FAILED):
        new = _ended_by(writer, round_)
    else:
        new = RescuePlan(round_uid=round_.uid) if job.counts.armed else _choose(job, round_)
    return job if new == plan else replace(job, work=replace(job.work, rescue=new))


def _choose(job: Job, round_: Round) -> RescuePlan:
    """Return the plan after all armed nodes have answered. Looks at every node."""
    nodes = [node for seat in round_.seats if (node := job.nodes.get(seat.uid)) is not None]
    states = [(node, _state(node, round_)) for node in nodes]
    for node, state in states:
        if state in (RescueState.SAVED, RescueState.FAILED):
            return _ended_by(node, round_)
    for node, state in states:
        if state is RescueState.WRITES:
            return RescuePlan(round_uid=round_.uid, writer=node.uid)
    holders = [node for node, state in states if state is RescueState.HOLDS]
    if not holders or any(node.inherited and not node.overdue for node in nodes):  # such a node may be writing
        return RescuePlan(round_uid=round_.uid)
    # Survivors may be a step apart.
    best = max(holders, key=lambda node: node.work.rescue.step if node.work is not None else 0)
    return RescuePlan(round_uid=round_.uid, writer=best.uid)


def _state(node: Node, round_: Round) -> RescueState:
    group = node.worker_group
    if node.work is None or group is None or group.round_uid != round_.uid or node.overdue:
        return RescueState.NONE
    return node.work.rescue.state


def _ended_by(node: Node, round_: Round) -> RescuePlan:
    assert node.work is not None
    rescue = node.work.rescue
    outcome = f"on {node.name}, {rescue.text}"
    return RescuePlan(round_uid=round_.uid, writer=node.uid, outcome=outcome, saved=rescue.state is RescueState.SAVED)
