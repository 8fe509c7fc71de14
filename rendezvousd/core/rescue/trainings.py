"""Remember where the rescues of a job are (Trainings).

rdzv.node.agent.persistence.trainings has the node's part.
"""

from __future__ import annotations

from msgspec.structs import replace

from rendezvousd.common.model import Outcome
from rendezvousd.common.trainings import remember
from rendezvousd.core.job import Job
from rendezvousd.core.membership.node import NodeReport
from rendezvousd.core.work import Work


def note(job: Job, work: Work) -> Job:
    """Add the paths under which a node's workers save their rescues to `job.rescue.trainings`, and keep the first
    lineage that a node reports.

    Rule "Trainings": The job stores the path of each training that a worker has used under `--rescue`, and sends the
    list to all nodes. A job that continues the lineage of the last one begins with its list, unless that one succeeded.
    Why: An output folder may have another name in each round, and a new node has never seen the earlier ones.
    Checked in tests/rescue/unit/node/test_trainings.py.
    """
    trainings, lineage = (
        remember(job.rescue.trainings, work.for_rescue.trainings),
        job.rescue.lineage or work.for_rescue.lineage,
    )
    is_same = trainings is job.rescue.trainings and lineage == job.rescue.lineage
    return job if is_same else replace(job, rescue=replace(job.rescue, trainings=trainings, lineage=lineage))


def note_rescue_from(job: Job, work: Work) -> Job:
    """Remember the value of `--rescue-from` with which a later job could continue this one. `work` is that of a node of
    the last round."""
    if work.for_rescue.rescue_from in ("", job.rescue.rescue_from):
        return job
    return replace(job, rescue=replace(job.rescue, rescue_from=work.for_rescue.rescue_from))


def rescue_from(job: Job) -> str:
    """Return the value of `--rescue-from` with which a later job can continue this one. Empty: this job still runs or
    has succeeded, or no node has reported one."""
    return "" if job.ending is None or job.ending.outcome is Outcome.SUCCEEDED else job.rescue.rescue_from


def inherited(old: Job, report: NodeReport) -> tuple[str, ...]:
    """Return the paths of the rescues that a new job takes over from its predecessor `old`. Empty unless its first node
    continues the same lineage, as after a requeue, and `old` has not succeeded."""
    work = report.work
    continues = (
        work is not None
        and work.for_rescue.continues
        and bool(old.rescue.lineage)
        and work.for_rescue.lineage == old.rescue.lineage
    )
    return (
        old.rescue.trainings
        if continues and (old.ending is None or old.ending.outcome is not Outcome.SUCCEEDED)
        else ()
    )
