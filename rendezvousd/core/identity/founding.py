"""Create a job for its first node (Instance)."""

from __future__ import annotations

from msgspec.structs import replace

from rendezvousd.common.model import JobUid, JobWatermark
from rendezvousd.core.identity import restored
from rendezvousd.core.identity.state import JobIdentity
from rendezvousd.core.identity.users import is_other_user, with_user
from rendezvousd.core.job import Job
from rendezvousd.core.membership import worker_lease
from rendezvousd.core.membership.lineup import Lineup
from rendezvousd.core.membership.node import NodeReport
from rendezvousd.core.membership.recover import begin
from rendezvousd.core.rescue import trainings
from rendezvousd.core.scaling import decisions


def found(run_id: str, report: NodeReport, *, uid: JobUid, seed: str, now: float, remembers: bool = True) -> Job:
    """Return a new job for its first node. The node itself is still to be admitted.

    Numbers continue from the greatest that this node ever received, and the job keeps the uid that the node reports. So
    the nodes of a job whose daemon lost its memory find each other again. `remembers`: this daemon would know of
    workers that ran before its clock started at 0.
    """
    watermark = report.watermark if report.watermark.job_uid else JobWatermark(job_uid=uid)
    job = Job(
        run_id=run_id,
        uid=watermark.job_uid,
        seed=seed,
        spec=report.job_spec,
        lineup=Lineup(needs=report.needs, awaits_options=report.spec.is_service),
        began_at=now,
        timed=not watermark.round,
        watermark=watermark,
        provisional_until_at=0.0 if remembers or watermark.round else report.job_spec.timing.recovery_max_s,
        identity=JobIdentity(submission=report.submission, exclusive=report.submission if report.exclusive else ""),
    )
    job = worker_lease.note_lease(with_user(job, report), report.lease_s)
    if not remembers:
        job = worker_lease.drop_expired(worker_lease.wait_for_unknown(job), now)
    return begin(job, watermark, now) if watermark.round else job


def superseding(old: Job, report: NodeReport, *, uid: JobUid, seed: str, now: float) -> Job:
    """Return a new job that replaces `old` under the same run id.

    Round numbers continue, so offers for `old` are not valid. Nodes that were removed stay out: a launcher that has not
    yet read that it was removed cannot distinguish the new job from the old one.
    """
    job = found(old.run_id, report, uid=uid, seed=seed, now=now)
    is_own = not is_other_user(old, report)
    job = replace(job, rescue=replace(job.rescue, trainings=trainings.inherited(old, report) if is_own else ()))
    if restored.is_outdated(old, report):
        return job  # it has replaced `old` before, and its round may run
    job = decisions.inherit(job, old) if is_own else job
    old = worker_lease.wait_for_all(old, now if old.ending is None else old.ending.at)
    job = replace(
        job, gone=old.gone, departures=old.departures, recovering=None, unreachable_waits=old.unreachable_waits
    )
    if job.watermark.round >= old.watermark.round:
        return job
    return replace(job, watermark=replace(job.watermark, round=old.watermark.round, round_uid=old.watermark.round_uid))
