"""Keep the work of a job's workers, and report what was lost (Busy workers, Going back, Global batch).

Each rule looks at one node only. rules.resize has the change of size that waits for busy workers.
"""

from __future__ import annotations

from msgspec.structs import replace

from rendezvousd.core import shape
from rendezvousd.core.counts import stop_due_at, update_node
from rendezvousd.core.model import Job, Node, OfferState, Round
from rendezvousd.core.rules import awaited, rescued, saves, trainings, verdicts
from rendezvousd.core.work import Change, Reached, Work


def apply(job: Job, node: Node, before: Work | None, now: float) -> Job:
    """Return the job after what this node has reported of its work. `before`: what it had reported.

    Rule "Going back": If a round begins before the step that the job had reached, all nodes and the history report both
    steps and the cause. With `--rescue`, they also report why it has no rescue or does not use it. A round that follows
    the end of a training does not go back then.
    Why: A job that begins again at step 0 also succeeds.
    Checked in tests/daemon/unit/core/rules/test_work.py.
    """
    work, group = node.work, node.worker_group
    if work is not None and node.rescue_wire and group is not None and job.round is not None:
        job = rescued.note(job, group.round, work.rescued) if group.round_uid == job.round.uid else job
    if work is None or work == before:
        return job
    job = awaited.note(_note_rounds(job, work), node, work)
    job = saves.note(job, node, work, before, now)
    job = verdicts.adopt(job, work.memo, now)
    job = trainings.note(note_reached(job, work.reached), work)
    if job.work.change is not None and node.member and not node.spec.is_service:
        job = replace(job, work=replace(job.work, change=answered(job.work.change, node)))
    if before is not None and before.delays_stop and not work.delays_stop and node.due_at is not None:
        job = wait_again(job, node, now)  # its other workers still have to stop
    if group is None or (round_ := job.round) is None or group.round_uid != round_.uid:
        return job
    job = trainings.note_rescue_from(job, work)
    if node.overdue and work.rescues:  # it is late, and may have the only copy of its step
        job = wait_again(job, replace(node, overdue=False), now)
    if work.world_sizes is not None:
        job = _with_sizes(job, round_, *work.world_sizes)
    has_new_reason = bool(work.not_resumed) and job.work.not_resumed[0] != group.round
    if has_new_reason:
        job = replace(job, work=replace(job.work, not_resumed=(group.round, work.not_resumed)))
    is_known = job.work.went_back_round == group.round
    steps = job.work.went_back_steps if is_known else work.went_back
    return job if steps is None or (is_known and not has_new_reason) else _went_back(job, group.round, *steps)


def _note_rounds(job: Job, work: Work) -> Job:
    if job.work.ended_round < work.ended_round <= job.watermark.round:
        job = replace(job, work=replace(job.work, ended_round=work.ended_round))
    if job.work.late_round < work.late_round <= job.watermark.round:
        job = replace(job, work=replace(job.work, late_round=work.late_round))
    return job


def _with_sizes(job: Job, round_: Round, multiple_of: int, divisor_of: int, refuses: bool) -> Job:
    """A refusal is remembered, because the workers of the next round would offer that size again."""
    if refuses:
        job = replace(job, work=replace(job.work, refused_counts=job.work.refused_counts | {len(round_.seats)}))
    return replace(job, work=replace(job.work, node_counts=shape.node_counts(job, round_, multiple_of, divisor_of)))


def answered(change: Change, node: Node) -> Change:
    """Return the change with the present answer of this member."""
    work, group = node.work, node.worker_group
    if work is None or not work.answers or group is None or group.round_uid != change.round_uid:
        return change
    waits, unsaved = change.waits.set(node.uid, work.busy), change.unsaved.set(node.uid, None)
    return replace(
        change,
        waits=waits if work.busy else waits.delete(node.uid),
        unsaved=unsaved.delete(node.uid) if work.saves else unsaved,
    )


def note_reached(job: Job, reached: Reached | None) -> Job:
    """Return the job that knows of this step. Rounds that the job does not have are ignored."""
    known = job.work.reached
    if reached is None or reached.round > job.watermark.round or (known is not None and reached <= known):
        return job
    return replace(job, work=replace(job.work, reached=reached))


def is_waited_for(job: Job, node: Node) -> bool:
    """Return whether the next round waits for this node without a deadline. Its launcher has the limits."""
    work, group = node.work, node.worker_group
    if work is None or node.offer_state is not OfferState.BUSY or job.ending is not None:
        return False
    is_of_last_round = group is not None and job.round is not None and group.round_uid == job.round.uid
    return (work.delays_stop and node.member) or (work.rescues and is_of_last_round)  # a writer needs no seat


def wait_again(job: Job, node: Node, now: float) -> Job:
    """Return the job in which the time for this node's stop begins now."""
    return update_node(job, replace(node, due_at=stop_due_at(job, node, now)), now)


def went_back(job: Job) -> str:
    """Return how the last round went back, for people. Empty: it did not."""
    return job.work.went_back if job.work.went_back_round == job.watermark.round else ""


def _went_back(job: Job, number: int, before: int, after: int) -> Job:
    text = f"round {number} went back from step {before} to step {after}; {_why_back(job, number)}"
    return replace(job, work=replace(job.work, went_back=text, went_back_round=number, went_back_steps=(before, after)))


def _why_back(job: Job, number: int) -> str:
    if job.work.not_resumed[0] == number:
        return job.work.not_resumed[1]
    reached, cause = job.work.reached, job.last_cause
    last = reached.round if reached is not None and reached.round < number else number - 1
    if (it := job.work.rescued.get(last)) is not None and it.saved:
        return f"{rescued.describe(job, last)}, but the workers have not resumed from it"
    if it is not None:
        return rescued.describe(job, last) + (f"; the round before broke: {cause.text}" if cause is not None else "")
    return "no worker kept the state" + (f" when the round before broke: {cause.text}" if cause is not None else "")
