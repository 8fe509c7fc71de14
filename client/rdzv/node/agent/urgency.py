"""Decide whether a changed report is sent at once, or with the next heartbeat (Few reports)."""

from __future__ import annotations

from msgspec.structs import replace

from rdzv.node.agent.diagnosis import vitals
from rdzv.node.agent.model import NodeReport, Work, WorkerGroup
from rdzv.node.agent.state import Agent
from rendezvousd.common.checkpoints import NO_CHECKPOINTS, Checkpoints
from rendezvousd.common.model import JobWatermark, Rescue, Rescued, RescueState, WorkerGroupPhase
from rendezvousd.common.vitals import ReplicaSum

_NO_WORK = Work()
# In a round with more nodes, the victims of a failure are many more than the causes that the daemon keeps.
SMALL_ROUND_MAX = 64
VICTIM_WAIT_A_NODE_S = 0.0005  # the daemon needs less to notify one node of a break
VICTIM_WAIT_MAX_S = 2.0


def is_urgent(agent: Agent, before: NodeReport, after: NodeReport) -> bool:
    """Return whether the change of the node's report from `before` to `after` must be sent now, instead of with the
    next heartbeat. `after` is the report of `agent`.

    Rule "Few reports": A node reports at once only what another node may wait for. In a restart, these are its first
    failure, the step that it holds, its offer, and the start of its workers. The writer of a rescue adds its result.
    Other changes go with the next report or heartbeat.
    Why: The daemon's time for a restart grows with the number of reports.
    Checked in tests/node/unit/agent/test_urgency.py.

    Example: the change from RUNNING to STOPPING waits for the next report. The offer that follows it is sent at once,
    because the next round waits for it.

    A field of the report that this module does not name is urgent. The worker group is the exception, because most of
    its fields are not sent.
    """
    if (before.leaving, before.drain, before.outcome_seen) != (after.leaving, after.drain, after.outcome_seen):
        return True
    if _takes_another_seat(before.worker_group, after.worker_group):
        return False  # the start of its workers follows
    if _is_work_urgent(agent, before.work or _NO_WORK, after.work or _NO_WORK):
        return True
    if _prepares_offer(agent, before, after):
        return False
    return _is_group_urgent(agent, before.worker_group, after.worker_group) or _rest(before) != _rest(after)


def victim_wait_s(nodes: int) -> float:
    """Return how long a node of a round of this size may delay the report that its workers have lost their peers.

    Rule "Victims wait": In a large round, a secondary failure goes with the next report or heartbeat. The node reports
    it by itself only if the round has not broken within 2 s at most.
    Why: Thousands of nodes fail together, and the first heartbeat of any of them breaks the round.
    Checked in tests/node/unit/agent/test_urgency.py.
    """
    return 0.0 if nodes <= SMALL_ROUND_MAX else min(VICTIM_WAIT_A_NODE_S * nodes, VICTIM_WAIT_MAX_S)


def _takes_another_seat(before: WorkerGroup | None, after: WorkerGroup | None) -> bool:
    """Return whether the node has only moved from one round to a new one that is STARTING, which need not be reported
    before its workers run. Its very first seat does not count, because the daemon measures the round trip by that
    report."""
    if before is None or after is None:
        return False
    return before.round_uid != after.round_uid and after.phase is WorkerGroupPhase.STARTING


def _prepares_offer(agent: Agent, before: NodeReport, after: NodeReport) -> bool:
    """Return whether the node is about to offer itself after a round that the daemon knows as broken, and still opens
    its store or checks its health. Its changes can then wait for that offer."""
    if before.worker_group is None or agent.offer is None or before.offer is not None or after.offer is not None:
        return False
    return not agent.is_current or before.worker_group.phase is WorkerGroupPhase.FAILED


def _rest(report: NodeReport) -> NodeReport:
    """Return `report` with only the fields whose change is always urgent. The others can wait for a heartbeat, or have
    a separate check in `is_urgent`."""
    if report.offer is None:  # only an offer carries these
        report = replace(report, description=frozenset(), paths=None)
    report = replace(report, observed_term="", observed_revision=0, lease_s=0.0, watermark=JobWatermark())
    return replace(report, resumed=False, worker_group=None, work=None)


# ---------------------------------------------------------------------------------------------------- the workers


def _is_group_urgent(agent: Agent, before: WorkerGroup | None, after: WorkerGroup | None) -> bool:
    if before is None or after is None:
        return before is not after
    if _troubles(before) != _troubles(after) or _may_change_cause(agent, before, after):
        return True
    return after.phase is not before.phase and after.phase not in (WorkerGroupPhase.STOPPING, WorkerGroupPhase.FAILED)


def _troubles(group: WorkerGroup) -> tuple[object, ...]:
    return group.round_uid, group.terminated, group.master_unreachable, group.store_lost, group.hang, group.promise


def _may_change_cause(agent: Agent, before: WorkerGroup, after: WorkerGroup) -> bool:
    """Return whether `after` has a failure that `before` lacks, and that may break the round or be a better root cause
    than the known ones."""
    new = [failure for failure in after.failures if failure not in before.failures]
    cause = agent.desired_state.cause if agent.desired_state is not None and agent.break_kind else None
    is_explained = cause is not None and (cause.failure is None or not cause.failure.victim)
    if is_explained or before.failures or victim_wait_s(after.assignment.group_size):
        new = [failure for failure in new if not failure.victim]
    reported = {failure.kind for failure in before.failures if not failure.victim}
    return any(failure.kind not in reported for failure in new)


# ---------------------------------------------------------------------------------------------------- their work


def _is_work_urgent(agent: Agent, before: Work, after: Work) -> bool:
    return (
        _is_rescue_urgent(agent, before.rescuing.rescue, after.rescuing.rescue)
        or _are_sums_urgent(agent, before.vitals.sums, after.vitals.sums)
        or _are_checkpoints_urgent(agent, before.returned.checkpoints, after.returned.checkpoints)
        or not set(after.returned.trainings) <= set(before.returned.trainings)
        or _rest_of_work(before) != _rest_of_work(after)
    )


def _is_rescue_urgent(agent: Agent, before: Rescue, after: Rescue) -> bool:
    """Return whether this change of the node's `Rescue` must be sent at once, because the daemon needs it to choose a
    writer, or other nodes wait for the result of the write."""
    if after == before or after.state is RescueState.ARMED:
        return False
    if after.state is RescueState.WRITES:
        return before.state is not RescueState.HOLDS  # otherwise the daemon has ordered the write
    if after.state is not RescueState.NONE:
        return True
    plan = agent.desired_state.work.rescue if agent.desired_state is not None else None
    group = agent.worker_group
    is_over = plan is not None and group is not None and plan.round_uid == group.round_uid and bool(plan.outcome)
    return not is_over and not agent.trials.has_shards  # snapshots have no writer


def _are_sums_urgent(agent: Agent, before: tuple[ReplicaSum, ...], after: tuple[ReplicaSum, ...]) -> bool:
    """Return whether new checksums of the weights must be sent at once, so that the daemon can compare the same step on
    all nodes. That is so after a retried step, or if a checksum reports a difference or a repair. Equal replicas send
    0."""
    if after == before:
        return False
    return bool(vitals.retried_step(agent)) or any(checksum.value or checksum.heals for checksum in (*before, *after))


def _are_checkpoints_urgent(agent: Agent, before: Checkpoints, after: Checkpoints) -> bool:
    """Return whether other nodes wait for this change of the known checkpoints: it names the one to resume from in a
    new round, or shows that a rank has opened one, which lets the others save again."""
    may_be_guarded = not agent.config.max_restarts or bool(after.resume_path)
    return after.resume_round > before.resume_round or (may_be_guarded and after.opened_round > before.opened_round)


def _rest_of_work(work: Work) -> Work:
    """Return `work` with only the fields whose change is always urgent. The daemon reads the others only after the end
    of the workers, or shows them to people, or `_is_work_urgent` has a separate check for them."""
    stake, rescuing = work.at_stake, work.rescuing
    waits_for_holders = rescuing.rescue.state in (RescueState.ARMED, RescueState.WRITES) and not stake.answers
    busy = "" if waits_for_holders else stake.busy
    return replace(
        work,
        at_stake=replace(stake, busy=busy, saves=stake.saves and stake.answers, reached=None),
        rescuing=replace(
            rescuing, rescue=Rescue(), rescued=Rescued(), has_shards=False, world_sizes=None, ended_round=0
        ),
        returned=replace(work.returned, trainings=(), checkpoints=NO_CHECKPOINTS),
        vitals=replace(work.vitals, sums=()),
        recap=None,
    )
