"""Keep what a job has learnt about its pauses, and refund the restart of a false hang (Learnt pauses)."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from rendezvousd.common.alert_kinds import HEALED, LONG_PAUSE
from rendezvousd.common.model import WorkerEvidence
from rendezvousd.common.pauses import Pauses, StoppedPause, stopped_in
from rendezvousd.common.verdicts import HANG
from rendezvousd.core.diagnosis import alerts
from rendezvousd.core.failures import bad_hosts
from rendezvousd.core.job import Job
from rendezvousd.core.membership.node import NodeReport
from rendezvousd.core.round import Round
from rendezvousd.core.scaling import decisions


def note_hang(job: Job, round_: Round, culprits: Sequence[WorkerEvidence]) -> Job:
    """Remember the step and the place in the code at which `culprits` are stopped as hung. If the same pause comes
    again and passes, it was no hang."""
    stopped = stopped_in(round_.number, (worker.pause for worker in culprits))
    if stopped is None:
        return job
    last = job.failures.pauses.stopped
    if last is not None and not last.has_passed and last.step == stopped.step and stopped.was_long:
        stopped = replace(stopped, restarts=last.restarts, max_restarts=last.max_restarts)
    return _with(job, replace(job.failures.pauses, stopped=stopped))


def note_charge(job: Job, round_: Round) -> Job:
    """Remember that the hang that broke `round_` has used a restart, so that it can be refunded if the hang proves to
    be a long pause."""
    stopped = job.failures.pauses.stopped
    if stopped is None or stopped.round != round_.number:
        return job
    stopped = replace(stopped, restarts=stopped.restarts + 1, max_restarts=job.spec.max_restarts)
    return _with(job, replace(job.failures.pauses, stopped=stopped))


def adopt(job: Job, report: NodeReport, now: float) -> Job:
    """Merge the long pauses of workers that the reporting node knows into the job's. If they show that the last hang
    was only a pause, refund its restart, and withdraw its fault.

    Rule "Learnt pauses": All nodes of a job know its longest pauses, and the step and the place of its last hang. If
    that pause comes again and the training goes on, the job gets its restart back.
    Why: The shortest limit of any node decides, and a slow call to a server looks like a hang.
    Checked in tests/daemon/sim/test_pauses.py.

    For example, an upload after step 500 is stopped as a hang. In the next round it gets more time and ends, so
    `--max-restarts` grows by one.
    """
    if report.work is None or report.watermark.job_uid != job.uid or report.uid not in job.nodes:
        return job
    known = job.failures.pauses
    merged = known.merge(report.work.for_failures.pauses)
    if merged == known:
        return job
    job = _with(job, merged)
    if merged.longest != known.longest:
        job = alerts.end(job, LONG_PAUSE)
    if merged.stopped is not None and merged.stopped.has_passed and merged.stopped != known.stopped:
        job = _return_restarts(_without_blame(job, merged.stopped, now), merged.stopped)
    return job


def _without_blame(job: Job, stopped: StoppedPause, now: float) -> Job:
    """Withdraw the hang of the round `stopped.round` from the fault ledger, because it has proved to be a long
    pause."""
    hangs = [fault for fault in job.failures.hosts.faults if fault.round == stopped.round and fault.error == HANG]
    return bad_hosts.withdraw(job, hangs, "its pause was no hang", now)


def _return_restarts(job: Job, stopped: StoppedPause) -> Job:
    """Refund the restarts that the false hang `stopped` has used, by raising the job's `--max-restarts`. The count of
    used restarts cannot decrease, because nodes keep its maximum."""
    restarts = min(stopped.restarts, job.watermark.restarts_used)
    if not restarts or job.spec.max_restarts != stopped.max_restarts:
        return job  # an earlier daemon has returned them, or an operator has set the number since
    spec = replace(job.spec, max_restarts=job.spec.max_restarts + restarts)
    job = decisions.note_options(replace(job, spec=spec, submitted=job.agreed))
    text = f"the pause that ended round {stopped.round} was no hang, so --max-restarts is now {spec.max_restarts}"
    return alerts.add(job, HEALED, text)


def _with(job: Job, pauses: Pauses) -> Job:
    return replace(job, failures=replace(job.failures, pauses=pauses))
