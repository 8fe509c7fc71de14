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
    """Return the job that knows the trainings which a node reports.

    Rule "Trainings": The job stores the path of each training that a worker has used under `--rescue`, and sends the
    list to all nodes. A job that continues the lineage of the last one begins with its list, unless that one succeeded.
    Why: An output folder may have another name in each round, and a new node has never seen the earlier ones.
    Checked in tests/rescue/unit/node/test_trainings.py.
    """
    trainings, lineage = remember(job.trainings, work.trainings), job.lineage or work.lineage
    is_same = trainings is job.trainings and lineage == job.lineage
    return job if is_same else replace(job, trainings=trainings, lineage=lineage)


def note_rescue_from(job: Job, work: Work) -> Job:
    """Return the job that knows how a later one would continue it. `work` is that of a node of its last round."""
    if work.rescue_from in ("", job.work.rescue_from):
        return job
    return replace(job, work=replace(job.work, rescue_from=work.rescue_from))


def rescue_from(job: Job) -> str:
    """Return that value once the job has ended and has left its rescues."""
    return "" if job.ending is None or job.ending.outcome is Outcome.SUCCEEDED else job.work.rescue_from


def inherited(old: Job, report: NodeReport) -> tuple[str, ...]:
    """Return the trainings with which a job begins that this node founds in place of `old`."""
    work = report.work
    continues = work is not None and work.continues and bool(old.lineage) and work.lineage == old.lineage
    return old.trainings if continues and (old.ending is None or old.ending.outcome is not Outcome.SUCCEEDED) else ()
