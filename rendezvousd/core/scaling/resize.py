"""Break a healthy round to change its size or to repair it, at a moment when this costs no work (Busy workers).

    a change is due → all members are asked → none has a busy worker → an agreed stop, or else the break

The workers train on while the change waits. Nodes that do not know this question are not asked.
"""

from __future__ import annotations

from immutables import Map
from msgspec.structs import replace

from rendezvousd.common.model import Grow
from rendezvousd.core.diagnosis import alerts
from rendezvousd.core.job import Job
from rendezvousd.core.membership.breaking import add_cause, give_up_surplus
from rendezvousd.core.membership.cause import Cause, CauseKind
from rendezvousd.core.membership.node import Node, NodeUid
from rendezvousd.core.round import Round
from rendezvousd.core.scaling import drains, growth, save_requests, saves
from rendezvousd.core.scaling.state import SizeChange

ANSWER_S = 10.0  # a node answers within milliseconds


def settle(job: Job, now: float) -> Job:
    """If the running round must grow, shrink or replace a bad node, ask its members whether their workers can leave.
    Stop the round once none is busy, and no awaited checkpoint is missing.

    Rule "Busy workers": A change of size waits until no worker is in a phase or between two steps. A worker that is
    late in leaving a broken round is killed only if it hangs, or if another one has the state.
    Why: What the job chooses to do must cost no work.
    Checked in tests/daemon/unit/core/scaling/test_work.py.

    For example, a spare arrives while rank 0 is in the phase "save". The round trains on, and stops when that phase is
    over.
    """
    round_, change, cause = job.running, job.scaling.change, _wanted(job, now)
    if round_ is None or cause is None:
        if change is None:
            return job
        return _with(job if job.round is None or round_ is not None else give_up_surplus(job, now), None)
    if change is None or change.round_uid != round_.uid:
        change = _ask(job, round_, now)
    if change.due_at is not None and now >= change.due_at:
        change = replace(change, waits=Map({uid: why for uid, why in change.waits.items() if why}), due_at=None)
    if change.grows != (cause.kind is CauseKind.GROWTH):
        change = replace(change, grows=not change.grows)
    job = _with(job, change)
    job = job if change.waits else save_requests.ask_for_growth(job, now)
    until_at = saves.growth_until_at(job)
    if change.waits or (until_at is not None and now < until_at):
        return job
    return _resize(_with(job, None), cause, change, now)


def due_at(job: Job) -> float | None:
    """Return when a change of the round's size next needs a timer: the end of the growth delay, of the wait for the
    members' answers, or of the wait for a checkpoint. None: only a report advances it."""
    if job.failures.silence.nodes:
        return None
    if (change := job.scaling.change) is None:
        return growth.growth_due_at(job)
    return change.due_at if change.waits else saves.growth_until_at(job)


def has_surplus(job: Job) -> bool:
    """Return whether the running round has more nodes than an operator wants."""
    round_ = job.running
    return round_ is not None and len(round_.seats) - round_.trainers_in(round_.given_up) > job.spec.wanted_nodes


def waits_for(job: Job) -> Node | None:
    """Return the node whose busy worker delays a change of the round's size, the first by arrival. None: there is
    none."""
    waits = job.scaling.change.waits.items() if job.scaling.change is not None else ()
    busy = (node for uid, why in waits if why and (node := job.nodes.get(NodeUid(uid))) is not None)
    return min(busy, key=lambda node: node.arrival, default=None)


def _wanted(job: Job, now: float) -> Cause | None:
    if job.running is None or job.running.stop is not None:
        return None
    if has_surplus(job):
        return Cause(kind=CauseKind.OPERATOR, at=now, text=job.scaling.steered or "an operator wants fewer nodes")
    if job.failures.silence.nodes:
        return None  # a break would lose the silent members
    at = growth.growth_due_at(job)
    if at is None or now < at:
        return _repair(job, now)
    count = growth.joining(job)
    return Cause(kind=CauseKind.GROWTH, at=now, text=f"{count} more node{'s join' if count > 1 else ' joins'}")


def _repair(job: Job, now: float) -> Cause | None:
    it = alerts.of_round(job).repair
    if it is None or job.running is None or job.running.done or (node := job.nodes.get(NodeUid(it.uid))) is None:
        return None
    cause = Cause(kind=CauseKind.HARDWARE, at=now, text=it.text, uid=node.uid, name=node.name)
    return cause if job.counts.newcomers_ready or not it.needs_spare else None


def _ask(job: Job, round_: Round, now: float) -> SizeChange:
    members = [node for node in job.nodes.values() if node.member and not node.spec.is_service]
    change = SizeChange(
        round_uid=round_.uid,
        asked_at=now,
        waits=Map({node.uid: "" for node in members if node.work is not None}),
        unsaved=Map({node.uid: None for node in members}),
        due_at=now + ANSWER_S,
    )
    for node in members:  # they may have answered an earlier leader
        change = answered(change, node)
    return change


def _resize(job: Job, cause: Cause, change: SizeChange, now: float) -> Job:
    grows = cause.kind is CauseKind.GROWTH
    if grows:
        job = growth.admit_waiting(job, change.asked_at)
    grace_s = job.spec.scale_grace_s or (0.0 if change.unsaved else drains.GRACE_S)
    if grows and job.spec.grow is Grow.POLITE:
        grace_s = drains.GRACE_S
    if grace_s > 0:
        return drains.want(job, cause, grace_s, now)
    return add_cause(job if grows else give_up_surplus(job, now), cause, now)


def _with(job: Job, change: SizeChange | None) -> Job:
    return job if change is job.scaling.change else replace(job, scaling=replace(job.scaling, change=change))


def answered(change: SizeChange, node: Node) -> SizeChange:
    """Update a pending `change` of size with the answer in `node.work`: whether one of its workers is busy, and whether
    all would save their state in an agreed stop."""
    work, group = node.work, node.worker_group
    if work is None or not work.for_scaling.answers or group is None or group.round_uid != change.round_uid:
        return change
    waits, unsaved = change.waits.set(node.uid, work.for_scaling.busy), change.unsaved.set(node.uid, None)
    return replace(
        change,
        waits=waits if work.for_scaling.busy else waits.delete(node.uid),
        unsaved=unsaved.delete(node.uid) if work.for_scaling.saves else unsaved,
    )


def note_answer(job: Job, node: Node) -> Job:
    """Record whether this member's workers can leave their round now, if a change of size waits for that."""
    if job.scaling.change is None or not node.member or node.spec.is_service:
        return job
    return replace(job, scaling=replace(job.scaling, change=answered(job.scaling.change, node)))
