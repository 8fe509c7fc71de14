"""What a stop of a job's workers will cost, before an operator orders it. Pure. The daemon's rule is "Stop after a
save"."""

from __future__ import annotations

from rdzv.operator.records import Job
from rendezvousd.common.checkpoints import comes_too_late
from rendezvousd.common.durations import duration


def of_stop(job: Job, grace_s: float) -> str:
    """Return one or two sentences about the workers of the running round. Empty: nothing is known of their training."""
    reports = [node.progress for node in job.nodes or [] if node.progress is not None]
    if job.state != "running" or not reports:
        return ""
    if all(report.saves_at_stop for report in reports):
        return f"The workers may save their state first, within {duration(grace_s)}." if grace_s else ""
    answers = [report.unsaved for report in reports if report.unsaved is not None]
    if not answers:
        return ""
    steps, unsaved_s = min(answer.steps for answer in answers), min(answer.seconds for answer in answers)
    saved = job.checkpoint
    lost = f"{steps} step{'s' * (steps != 1)} ({duration(unsaved_s)})"
    lost += " since the last checkpoint" if saved is not None else " of this round, for which no save was seen"
    handler_s = max(answer.shutdown_timeout_s * answer.handles_sigterm for answer in answers)
    can_save = all(answer.can_save for answer in answers)
    if can_save and grace_s > handler_s and steps > 1:
        return f"The trainer saves after this step, unless that would take too long for {duration(grace_s)}."
    if any(answer.handles_sigterm for answer in answers):
        return f"The workers get SIGTERM now. Unless the script's handler saves, this loses {lost}."
    if saved is not None and steps <= 1:
        return "The workers stop now, right after a checkpoint."
    if not grace_s:
        first = "the trainer saves first" if can_save else "they wait for the next checkpoint"
        return f"The workers stop now, which loses {lost}. With --grace, {first}."
    wait_s = grace_s - max(answer.shutdown_timeout_s for answer in answers)
    if wait_s <= 0:
        return f"The workers stop now, because the grace is no longer than their --shutdown-timeout. This loses {lost}."
    due = "" if saved is None else f", which is due in about {duration(max(0.0, saved.interval_s - unsaved_s))}"
    if comes_too_late(None if saved is None else saved.interval_s, unsaved_s, wait_s):
        return f"The workers stop now, because the grace ends before the next checkpoint{due}. This loses {lost}."
    return (
        f"The workers train on for up to {duration(wait_s)}, until the script's next checkpoint{due}. "
        f"If none comes, that time is lost, and so are {lost}."
    )
