"""What a leader has reported about a job, and the job's record lacks. It is stored with the history (History)."""

from __future__ import annotations

from itertools import islice

from immutables import Map
from msgspec import Struct
from msgspec.structs import replace

from rendezvousd.common.alert_kinds import KINDS
from rendezvousd.common.checkpoints import Checkpoint, Checkpoints
from rendezvousd.common.vitals import Alert
from rendezvousd.core.failures.streak import Streak
from rendezvousd.core.job import Job
from rendezvousd.core.scaling.state import Stretch

ODD_MAX = 64  # nodes whose differences are kept
_FOLLOWED = frozenset(name for name, kind in KINDS.items() if kind.of_leader)


class Findings(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The fields of a job that are marked `InHistory`, in the form in which they are stored."""

    went_back: str = ""
    went_back_round: int = 0
    went_back_steps: tuple[int, int] | None = None
    rescue_from: str = ""
    alerts: tuple[Alert, ...] = ()
    over: tuple[str, ...] = ()
    odd: tuple[tuple[str, str], ...] = ()
    streak: Streak | None = None  # only what explains an ended job. The nodes of a live one return all of it
    checkpoint: Checkpoint | None = None  # the newest one, for the same purpose
    stretches: tuple[Stretch, ...] = ()


def findings_of(job: Job) -> Findings:
    """Return the alerts, the lost steps and the other findings of `job` that its record lacks, to store them with its
    history."""
    streak = job.failures.streak
    return Findings(
        went_back=job.status.went_back,
        went_back_round=job.status.went_back_round,
        went_back_steps=job.status.went_back_steps,
        rescue_from=job.rescue.rescue_from,
        alerts=job.diagnosis.alerts,
        over=tuple(sorted(job.diagnosis.over)),
        checkpoint=job.scaling.checkpoints.newest,
        stretches=job.scaling.sizes.stretches,
        odd=tuple(islice(job.diagnosis.odd.items(), ODD_MAX)),
        streak=None
        if job.ending is None
        else Streak(round=streak.round, sightings=streak.sightings, tries=streak.tries),
    )


def with_findings(job: Job, findings: Findings) -> Job:
    """Restore the `findings` of the last leader into a job that was just loaded. If nodes report one of them again, it
    makes no second event."""
    if job.ending is not None:
        job = with_checkpoint(job, findings)
    status = replace(
        job.status,
        went_back=findings.went_back,
        went_back_round=findings.went_back_round,
        went_back_steps=findings.went_back_steps,
    )
    streak = job.failures.streak if findings.streak is None or job.ending is None else findings.streak
    over = _FOLLOWED.intersection(alert.kind for alert in findings.alerts).union(findings.over)
    vitals = replace(job.diagnosis, alerts=findings.alerts, over=over, odd=Map(findings.odd))
    return replace(
        job,
        status=status,
        diagnosis=vitals,
        scaling=replace(job.scaling, sizes=replace(job.scaling.sizes, stretches=findings.stretches)),
        failures=replace(job.failures, streak=streak),
        rescue=replace(job.rescue, rescue_from=findings.rescue_from),
    )


def with_checkpoint(job: Job, findings: Findings) -> Job:
    """Return a job that is over with its newest checkpoint. A live one must learn that from its nodes."""
    if findings.checkpoint is None:
        return job
    return replace(job, scaling=replace(job.scaling, checkpoints=Checkpoints(saved=(findings.checkpoint,))))
