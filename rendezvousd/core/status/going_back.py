"""Keep the last step that a job has reached, and report a round that begins before it (Going back)."""

from __future__ import annotations

from msgspec.structs import replace

from rendezvousd.core.job import Job
from rendezvousd.core.rescue import rescued
from rendezvousd.core.work import Reached, Work


def note(job: Job, number: int, work: Work) -> Job:
    """Record in `went_back` that round `number` has begun before the step that the job had reached, if `work` says so.

    Rule "Going back": If a round begins before the step that the job had reached, all nodes and the history report both
    steps and the cause. With `--rescue`, they also report why it has no rescue or does not use it. A round that follows
    the end of a training does not go back then.
    Why: A job that begins again at step 0 also succeeds.
    Checked in tests/daemon/unit/core/scaling/test_work.py.
    """
    has_new_reason = bool(work.for_status.not_resumed) and job.status.not_resumed[0] != number
    if has_new_reason:
        job = replace(job, status=replace(job.status, not_resumed=(number, work.for_status.not_resumed)))
    is_known = job.status.went_back_round == number
    steps = job.status.went_back_steps if is_known else work.for_status.went_back
    return job if steps is None or (is_known and not has_new_reason) else _went_back(job, number, *steps)


def note_reached(job: Job, reached: Reached | None) -> Job:
    """Record `reached` as the last step that the job's workers have finished, if it is later than the known one. A step
    of a round that the job does not have is ignored."""
    known = job.status.reached
    if reached is None or reached.round > job.watermark.round or (known is not None and reached <= known):
        return job
    return replace(job, status=replace(job.status, reached=reached))


def went_back(job: Job) -> str:
    """Return a line for people if the last round began at an earlier step than the job had reached, with the reason.
    Empty: it did not."""
    return job.status.went_back if job.status.went_back_round == job.watermark.round else ""


def _went_back(job: Job, number: int, before: int, after: int) -> Job:
    text = f"round {number} went back from step {before} to step {after}; {_why_back(job, number, after)}"
    return replace(
        job, status=replace(job.status, went_back=text, went_back_round=number, went_back_steps=(before, after))
    )


def _why_back(job: Job, number: int, after: int) -> str:
    if job.status.not_resumed[0] == number:
        return job.status.not_resumed[1]
    reached, cause = job.status.reached, job.last_cause
    last = reached.round if reached is not None and reached.round < number else number - 1
    if (it := job.rescue.rescued.get(last)) is not None and it.saved:
        return f"{rescued.describe(job, last)}, but the workers have not resumed from it"
    if it is not None:
        return rescued.describe(job, last) + (f"; the round before broke: {cause.text}" if cause is not None else "")
    if (newest := job.scaling.checkpoints.newest) is not None and newest.step == after:
        return "that is the newest checkpoint" + (
            f"; the round before broke: {cause.text}" if cause is not None else ""
        )
    return "no worker kept the state" + (f" when the round before broke: {cause.text}" if cause is not None else "")
