"""End a job, and let its nodes exit (End, End in two steps)."""

from __future__ import annotations

from msgspec.structs import replace

from rendezvousd.common.model import Outcome, WorkerGroupPhase
from rendezvousd.core.job import Job
from rendezvousd.core.membership import shape
from rendezvousd.core.membership.breaking import has_succeeded
from rendezvousd.core.membership.cause import CauseKind
from rendezvousd.core.membership.command import summary
from rendezvousd.core.membership.counts import recompute
from rendezvousd.core.membership.lease_math import worker_bound_s
from rendezvousd.core.membership.node import NodeUid
from rendezvousd.core.membership.state import Ending
from rendezvousd.core.membership.worker_lease import longest_lease_s, stops
from rendezvousd.core.round import Round


def succeed(job: Job, now: float) -> Job:
    """End the job as succeeded if every node that trains in the running round has succeeded."""
    round_ = job.running
    if round_ is None or round_.done < len(round_.seats):
        return job
    return _succeeded(job, round_, now)


def succeed_late(job: Job, uid: NodeUid, now: float) -> Job:
    """End the job as succeeded although its last round broke, if the node `uid` has just reported the last missing
    success.

    Rule "Late success": If a round broke because members were lost or because of a service, and all workers that train
    turn out to have succeeded, the job has succeeded. This holds until the next round is sealed.
    Why: Another round would train again, and overwrite the final model.
    Checked in tests/daemon/sim/test_silence.py.

    For example, a node is cut off and counts as lost while its workers finish. It then returns, and reports their
    success.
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
    ending = Ending(outcome=Outcome.SUCCEEDED, at=now, exit_code=0, ran=ran, programs=_programs_of(job, round_))
    return conclude(job, ending, now)


def backdate(before: Job, job: Job, silent_s: float | None) -> Job:
    """Date the end of a job back to the last message of its nodes, if they were dead when it ended. A launcher that was
    started since then begins a new job, and does not receive that outcome. `before`: the job before the event.
    `silent_s`: of the node whose loss has ended the job; None: a timer or an operator has ended it."""
    ending = job.ending
    if ending is None or before.ending is not None:
        return job
    if before.nodes and all(node.inherited for node in before.nodes.values()):
        return replace(job, ending=replace(ending, timed=False))
    if silent_s is not None and (not job.nodes or ending.outcome is Outcome.DRAINED):
        return replace(job, ending=replace(ending, silent_s=silent_s))
    return job


def too_few_due_at(job: Job) -> float | None:
    """Return when the join timeout fails a job that has fewer than `min_nodes`, or None while it has enough.

    None also while the root cause of the last break is not fixed: no job ends before it is known.
    """
    if job.short_at is None or not job.gathering or job.cause_open:
        return None
    return job.short_at + job.spec.timing.join_s


def note_short(job: Job, now: float) -> Job:
    """Start the join timeout by setting `job.short_at` if too few nodes are usable for a round, or clear it."""
    short = job.gathering and job.recovering is None and shape.is_short(job)
    if short == (job.short_at is not None):
        return job
    return replace(job, short_at=now if short else None)


def may_exit_at(job: Job) -> float | None:
    """Return when nodes may exit even if some have not read the outcome. None if the job runs or they may exit
    already."""
    if job.ending is None or job.ending.may_exit:
        return None
    return job.ending.at + longest_lease_s(job)


def let_go(job: Job, now: float) -> Job:
    """Set `job.ending.may_exit`, which lets the nodes of an ended job exit, once all have read the outcome or a lease
    has passed.

    Rule "End in two steps": Nodes exit when all have received the outcome, or after one lease.
    Why: All consoles and exit codes must agree.
    Checked in tests/daemon/unit/core/membership/test_ending.py.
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


def conclude(job: Job, ending: Ending, now: float) -> Job:
    """End the job with `ending`, clear its waits, and derive the states of all nodes again."""
    return recompute(job.with_ending(ending), now)


def _programs_of(job: Job, round_: Round) -> frozenset[tuple[str, str, str]]:
    """Return the name, the content digest and the folder of each script that has succeeded in `round_`, for
    `Ending.programs`. Empty: that of some member is unknown."""
    programs = [job.nodes[seat.uid].program for seat in round_.seats if seat.uid in job.nodes]
    known = set(filter(None, programs))
    found = ((it.name, content, it.folder) for it in known for content in (it.first_content, *round_.scripts))
    return frozenset() if None in programs else frozenset(found)
