"""End a job, and let its nodes exit (End, End in two steps)."""

from __future__ import annotations

from msgspec.structs import replace

from rendezvousd.common.model import Outcome, WorkerGroupPhase
from rendezvousd.core import shape
from rendezvousd.core.command import summary
from rendezvousd.core.lease_math import worker_bound_s
from rendezvousd.core.model import Cause, CauseKind, Ending, Job, NodeUid, Round
from rendezvousd.core.rules import health, programs
from rendezvousd.core.rules.root_cause import conclude, end_failed, has_succeeded
from rendezvousd.core.rules.worker_lease import longest_lease_s, stops


def succeed(job: Job, now: float) -> Job:
    """Return the job, ended as succeeded if every node that trains in the running round has succeeded."""
    round_ = job.running
    if round_ is None or round_.done < len(round_.seats):
        return job
    return _succeeded(job, round_, now)


def succeed_late(job: Job, uid: NodeUid, now: float) -> Job:
    """Return the job after a report of this node, ended as succeeded if only that success was missing.

    Rule "Late success": If a round broke because members were lost or because of a service, and all workers that train
    turn out to have succeeded, the job has succeeded. This holds until the next round is sealed.
    Why: Another round would train again, and overwrite the final model.
    Checked in tests/daemon/sim/test_silence.py.
    """
    round_ = job.round
    if job.ending is not None or round_ is None or round_.cause is None or round_.uid != job.watermark.round_uid:
        return job
    may_be_harmless = round_.cause.kind is CauseKind.NODE_LOST or round_.is_service(round_.cause.uid)
    if not may_be_harmless or not _reports_success(job, round_, uid):
        return job
    if all(has_succeeded(job, seat.uid) or _reports_success(job, round_, seat.uid) for seat in round_.seats):
        return _succeeded(job, round_, now)
    return job


def _reports_success(job: Job, round_: Round, uid: NodeUid) -> bool:
    group = job.nodes[uid].worker_group if uid in job.nodes else None
    return group is not None and group.round_uid == round_.uid and group.phase is WorkerGroupPhase.SUCCEEDED


def _succeeded(job: Job, round_: Round, now: float) -> Job:
    ran = summary(job.nodes[seat.uid].command for seat in round_.seats if seat.uid in job.nodes)
    ending = Ending(outcome=Outcome.SUCCEEDED, at=now, exit_code=0, ran=ran, programs=programs.succeeded(job, round_))
    return conclude(job, ending, now)


def backdate(before: Job, job: Job, silent_s: float | None) -> Job:
    """Return the job that has just ended without a report of a node. If its nodes are dead, the end counts from their
    last message, so that launchers that were started since do not receive it. `silent_s`: of the node whose loss has
    ended the job; None: a timer or an operator has."""
    ending = job.ending
    if ending is None or before.ending is not None:
        return job
    if before.nodes and all(node.inherited for node in before.nodes.values()):
        return replace(job, ending=replace(ending, timed=False))
    if silent_s is not None and (not job.nodes or ending.outcome is Outcome.DRAINED):
        return replace(job, ending=replace(ending, silent_s=silent_s))
    return job


def too_few_due_at(job: Job) -> float | None:
    """Return when a job with fewer than min_nodes fails, or None while there are enough.

    None also while the root cause of the last break is not fixed: no job ends before it is known.
    """
    if job.short_at is None or not job.gathering or job.cause_open:
        return None
    return job.short_at + job.spec.timing.join_s


def apart_due_at(job: Job) -> float | None:
    """Return when a job fails because its nodes reach the daemon but not each other, or None."""
    if job.apart_at is None or not job.gathering or job.cause_open or job.round is None or not job.round.unreachable:
        return None
    return job.apart_at + job.spec.timing.join_s


def note_short(job: Job, now: float) -> Job:
    """Return the job with `short_at` set or cleared."""
    short = job.gathering and job.recovering is None and shape.is_short(job)
    if short == (job.short_at is not None):
        return job
    return replace(job, short_at=now if short else None)


def fail_if_hopeless(job: Job, now: float) -> Job:
    """Return the job, ended as failed if too few nodes joined before the join timeout, if its nodes do not reach each
    other, or after too many short rounds.

    Rule "End": A job succeeds when all members of a round succeeded. It fails when no restart is left, after the join
    timeout with too few nodes, or after too many short rounds.
    Why: No job may wait for ever.
    Checked in tests/daemon/unit/core/rules/test_ending.py.
    """
    if job.ending is not None or job.cause_open:
        return job
    spec = job.spec
    due_at = too_few_due_at(job)
    if due_at is not None and now >= due_at:
        text = f"{shape.usable(job)} of {spec.min_nodes} nodes for {spec.timing.join_s:g} s (join timeout)"
        text += shape.missing(job) + health.explain(job) + programs.explain(job)
        if job.round is not None and job.round.cause is not None:
            text += f"; the last round broke because {job.round.cause.text}"
        return end_failed(job, Cause(kind=CauseKind.JOIN_TIMEOUT, at=now, text=text), now)
    apart_due_at_ = apart_due_at(job)
    last = job.round.cause if job.round is not None else None
    if last is not None and apart_due_at_ is not None and now >= apart_due_at_:
        text = f"nodes reach the daemon, not each other, for {spec.timing.join_s:g} s (join timeout); {last.text}"
        return end_failed(job, Cause(kind=CauseKind.JOIN_TIMEOUT, at=now, text=text), now)
    if job.gathering and last is not None and job.backoff.short_rounds >= spec.timing.short_rounds_max:
        count, short_s = job.backoff.short_rounds, spec.timing.short_round_s
        text = f"{count} rounds in a row lasted under {short_s:g} s; last: {last.text}"
        return end_failed(job, replace(last, kind=CauseKind.SHORT_ROUNDS, text=text), now)
    return job


def may_exit_at(job: Job) -> float | None:
    """Return when nodes may exit even if some have not read the outcome. None if the job runs or they may exit
    already."""
    if job.ending is None or job.ending.may_exit:
        return None
    return job.ending.at + longest_lease_s(job)


def let_go(job: Job, now: float) -> Job:
    """Return the job in which nodes may exit, once all have read the outcome or a lease has passed.

    Rule "End in two steps": Nodes exit when all have received the outcome, or after one lease.
    Why: All consoles and exit codes must agree.
    Checked in tests/daemon/unit/core/rules/test_ending.py.
    """
    due_at = may_exit_at(job)
    if job.ending is None or due_at is None or (job.counts.seen < len(job.nodes) and now < due_at):
        return job
    return replace(job, ending=replace(job.ending, may_exit=True))


def forgettable_at(job: Job) -> float | None:
    """Return when an ended job can be dropped: its outcome has been readable for long enough, and none of its workers
    can be alive. None if it has not ended, or its nodes have not read the outcome."""
    read_at = outcome_was_read_at(job)
    if job.ending is None or read_at is None:
        return None
    return max(job.ending.at + job.spec.timing.ended_job_ttl_s, read_at)


def outcome_was_read_at(job: Job) -> float | None:
    """Return when an ended job can be dropped to make room: its nodes have read the outcome, and none of its workers
    can be alive. None if it has not ended, or they have not read the outcome."""
    if job.ending is None or not job.ending.may_exit or job.counts.busy:
        return None
    return job.ending.at + (worker_bound_s(job.lease_s, job.spec.timing.kill_s) if stops(job) else 0.0)
