"""Decide which job a node means by its run id: the present one, an earlier one or a new one (Identity, Instance)."""

from __future__ import annotations

import enum
from itertools import chain

from immutables import Map
from msgspec.structs import replace

from rendezvousd.common.explanations import About
from rendezvousd.core.identity import restored
from rendezvousd.core.identity.users import is_other_user, with_user
from rendezvousd.core.job import Job
from rendezvousd.core.membership import all_lost, worker_lease
from rendezvousd.core.membership.admit import other_options
from rendezvousd.core.membership.command import continues, is_same, or_entry
from rendezvousd.core.membership.node import NodeReport
from rendezvousd.core.membership.recover import yields_to


class Instance(enum.Enum):
    """Which job a node means by a run id."""

    THIS = "this"  # the existing job
    NEW = "new"  # a new submission that replaces the existing job
    WAITS = "waits"  # a new submission that must wait until the existing job is over
    SUPERSEDED = "superseded"  # an earlier job that was replaced
    BESIDE = "beside"  # another command, which runs at the same time with its own run id
    FOREIGN = "foreign"  # another user's job has the run id


def instance(job: Job | None, report: NodeReport, now: float) -> Instance:
    """Decide what the reporting node means by its run id: the existing `job`, a new job, or one that is over.

    The outcome of an ended job is for its own nodes, and for launchers that were started before it ended. A new
    submission replaces a job without nodes. If those nodes were lost by silence, it waits for some time, because they
    may return with their workers; a node with the same options and command continues their job instead. A node of
    another submission joins a live job, unless it must be kept apart. Then it waits until the job is over.

    Rule "Instance": A run id names one live job. After its end, a new submission starts a new job. So does another
    command after the death of all nodes. No launcher receives the end of a job whose nodes died before it was started.
    Why: A requeued job must not receive the outcome of the job before it.
    Checked in tests/daemon/unit/core/membership/test_admit.py.

    For example, Slurm requeues a job that has failed. The new launcher has the same run id, but was started after the
    end, so the result is NEW.
    """
    if job is None:
        return Instance.NEW
    if is_other_user(job, report):
        is_over = job.ending is not None and not in_the_way(job, now) and report.watermark.job_uid != job.uid
        return Instance.NEW if is_over else Instance.FOREIGN
    if report.uid in job.nodes or report.uid in job.gone or report.watermark.job_uid == job.uid:
        return Instance.THIS
    return _for_newcomer(as_newcomer_sees(job), report, now)


def _for_newcomer(job: Job, report: NodeReport, now: float) -> Instance:
    """Decide whether a node that `job` does not know joins it, replaces it, waits for its end, runs beside it, or
    belongs to a job that it has replaced."""
    if restored.is_outdated(job, report):
        return Instance.NEW
    if yields_to(job, report, now):
        return Instance.THIS
    waited = now < job.provisional_until_at and report.resumed and report.watermark.round == 0
    if waited and not kept_apart(job, report):
        return Instance.THIS  # it waited for a first round when the daemon was restarted, as this job does
    if not waited and report.watermark.job_uid and (job.watermark.round > 0 or report.watermark.round == 0):
        return Instance.SUPERSEDED
    if other_command(job, report):
        if job.ending is None and job.nodes:
            return Instance.BESIDE
    elif _joins(job, report, now):
        return Instance.THIS
    return Instance.WAITS if in_the_way(job, now) else Instance.NEW


def _joins(job: Job, report: NodeReport, now: float) -> bool:
    """Return whether a launcher that was never in this job joins it."""
    other = _other_submission(job, report)
    if job.ending is not None:
        return not other and job.ending.timed and report.uptime_s >= now - job.ending.at + job.ending.silent_s
    if kept_apart(job, report) or (other and not job.nodes):
        return False
    if job.nodes and not other:
        return True  # it is refused if its options differ
    if other_options(job, report):
        return False
    if job.nodes:
        return True
    if runs_another(job, report):
        return False
    same = bool(report.submission) and report.submission == job.identity.submission
    return same or job.recovering is not None or all_lost.may_return(job, now)


def takes_up(stored: Job, report: NodeReport, now: float) -> bool:
    """Return whether a new launcher continues the job `stored`, which the local backend has kept through a restart of
    the daemon, and none of whose nodes has returned.

    Rule "Continued job": If the daemon and all launchers of a job with a store die together, the job counts as lost at
    the daemon's start. A new launcher continues it as it would without that restart.
    Why: With an empty store, the script would train its data again.
    Checked in tests/daemon/wire/test_local_backend.py.
    """
    return not report.watermark.job_uid and instance(_lost_at_start(stored), report, now) is Instance.THIS


def is_reserved(stored: Job, report: NodeReport, now: float) -> bool:
    """Return whether the reporting node must not found a job yet, because the nodes of `stored` may still return. The
    local backend has kept that job through a restart of the daemon.

    Rule "Reserved run id": After a restart of the daemon, the run id of a stored job stays its own for `recovery_s`,
    and its user's for `recovery_max_s`. A node that is in a round of another job is not held back, because the record
    may be stale.
    Why: A launcher that happens to reach the new daemon first would displace a job that trains.
    Checked in tests/daemon/unit/core/identity/test_reserved.py.

    For example, a second submission waits for the end of a job, and the daemon restarts. It then goes on waiting.
    """
    if stored.ending is not None:
        return False
    if is_other_user(stored, report):
        return all_lost.may_return(_lost_at_start(stored), now)
    is_new = report.watermark.job_uid != stored.uid and not report.watermark.round
    return is_new and all_lost.expected(_lost_at_start(stored), now)


def _lost_at_start(stored: Job) -> Job:
    """Return a view of a stored job in which its nodes were lost when this daemon loaded it."""
    lost_at = stored.began_at if stored.nodes else stored.lost_at
    return replace(stored, nodes=Map(), lost_at=lost_at, recovering=None)


def runs_another(job: Job, report: NodeReport) -> bool:
    """Return whether the node has another script or other arguments than the members of the last round."""
    return not report.spec.is_service and not continues(or_entry(report.command, report.entry), job.commands)


def other_command(job: Job, report: NodeReport) -> bool:
    """Return whether the node runs another command than the job, and shares its run id only by the scheduler's default.
    It then gets its own run id.

    Rule "One command": Nodes that share a run id only by default are one job only if they run the same command. No node
    receives the success of a command that is not its own.
    Why: An allocation may run several commands at once, and exit code 0 must mean that the script has run.
    Checked in tests/daemon/unit/core/identity/test_command.py.

    For example, one Slurm allocation runs train.py and eval.py at the same time, both without `--rdzv-id`. They become
    two jobs.
    """
    command = report.command
    if command is None or not command.own_run_id or job.identity.command is None or _other_submission(job, report):
        return False
    known = chain((job.identity.command,), (node.command for node in job.nodes.values()))
    if command.whole_step and job.ending is None and _is_of_other_step(job, command.whole_step):
        return True
    return not any(it is not None and is_same(command, it) for it in known)


def _is_of_other_step(job: Job, step: str) -> bool:
    """Return whether the nodes of the job are of another call of the scheduler that has brought all nodes of a job. A
    step that repeats a broken one continues its job."""
    first = next(iter(job.nodes.values()), None) if job.running is not None or job.round is None else None
    return first is not None and first.command is not None and first.command.whole_step not in ("", step)


def kept_apart(job: Job, report: NodeReport) -> bool:
    """Return whether this node must stay out of the live job: both have an exclusive token, and the tokens differ.

    A token that comes from a scheduler's job id does not keep a node apart if the user named the job. A second
    scheduler job is a usual way to add or replace nodes.
    """
    return report.exclusive and bool(job.identity.exclusive) and report.submission != job.identity.exclusive


def _other_submission(job: Job, report: NodeReport) -> bool:
    """Return whether the job and the reporting node both have a submission token, such as a scheduler's job id, and the
    tokens differ."""
    return bool(report.submission) and bool(job.identity.submission) and report.submission != job.identity.submission


def in_the_way(job: Job, now: float) -> bool:
    """Return whether a new submission must wait until this job is over."""
    if job.ending is not None:  # its workers stop, and its nodes read the outcome first
        return job.counts.busy > 0 or (bool(job.nodes) and now < job.ending.at + worker_lease.longest_lease_s(job))
    job = as_newcomer_sees(job)
    return bool(job.nodes) or job.recovering is not None or all_lost.expected(job, now)


def why_it_waits(job: Job, report: NodeReport, now: float) -> str:
    """Return why a node waits for the end of the job with its run id, for people."""
    if job.ending is not None:
        rest = "its last workers are stopping" if job.counts.busy else "its nodes are reading the outcome"
        return f"job {job.run_id!r} has ended, and {rest}; then a new one starts"
    job = as_newcomer_sees(job)
    if kept_apart(job, report):
        who = f"belongs to submission {job.identity.exclusive}, and this node to {report.submission}"
    elif _other_submission(job, report) and not job.nodes:
        who = f"belongs to submission {job.identity.submission}, and this node to {report.submission}"
    elif other_command(job, report):
        who = "ran another command"
    elif runs_another(job, report):
        who = "ran another script or other arguments"
    else:
        who = f"has other options ({other_options(job, report)})"
    if job.lost_at is not None and not job.nodes:
        ago_s, left_s = now - job.lost_at, job.lost_at + job.spec.timing.recovery_s - now
        until = (
            f"its nodes were lost {ago_s:.0f} s ago; a new job starts in {max(0.0, left_s):.0f} s unless they return"
        )
    else:
        nodes = f"{len(job.nodes)} nodes are" if len(job.nodes) != 1 else "1 node is"
        until = f"this node waits until its {nodes} gone, then it starts a new job"
    return f"job {job.run_id!r} {who}; {until}"


def about_wait(job: Job) -> About:
    """Return the category of the text of `why_it_waits`: BEHIND_JOB if the node waits for the end of a live job, or
    else OTHER."""
    if job.ending is not None:
        return About.OTHER
    job = as_newcomer_sees(job)
    return About.OTHER if job.lost_at is not None and not job.nodes else About.BEHIND_JOB


def note(job: Job, report: NodeReport, *, is_new: bool) -> Job:
    """Remember the user, the command and the exclusive token of an admitted node. `instance` compares later nodes with
    them. `is_new`: this report has admitted the node."""
    job = with_user(job, report)
    if is_new and report.exclusive and not job.identity.exclusive:
        job = replace(job, identity=replace(job.identity, exclusive=report.submission))
    return (
        replace(job, identity=replace(job.identity, command=report.command))
        if job.identity.command is None and report.command is not None
        else job
    )


def as_newcomer_sees(job: Job) -> Job:
    """Return a view of the job for deciding about a new launcher: if all nodes are silent, the view has no nodes and
    counts them as lost. Any other job is returned as it is."""
    return replace(job, nodes=Map(), lost_at=job.failures.silence.noticed_at) if job.is_wholly_silent else job
