"""Why a round broke, and what follows from it (Root cause, Success is kept).

A round breaks at the first failure that is reported. Its cause may change until the end of every member is known. Then
it is fixed once and uses a restart at most once.
"""

from __future__ import annotations

from msgspec.structs import replace

from rendezvousd.common.exit_codes import BAD_NUMBERS, DO_NOT_RUN_AGAIN, RUN_AGAIN, USAGE
from rendezvousd.common.model import DIVERGED, HOPELESS, MISTAKE, SPAWN, Outcome, WorkerGroupPhase
from rendezvousd.core.counts import recompute, update_node
from rendezvousd.core.culprits import CAUSES_MAX, hopeless
from rendezvousd.core.exit_text import timeout_in
from rendezvousd.core.model import Cause, CauseKind, Ending, Job, MembershipEnd, Node, NodeUid, PeerCheck, Round, SitOut
from rendezvousd.core.rules import alerts, bad_hosts, pauses, recurring
from rendezvousd.core.rules.growth import backoff_after
from rendezvousd.core.rules.ruling import Ruling, Why, rule


def add_cause(job: Job, cause: Cause, now: float) -> Job:
    """Return the job with this cause added to its last round. The round breaks if it was running."""
    round_ = job.round
    if job.ending is not None or round_ is None or round_.final:
        return job
    if len(round_.causes) >= CAUSES_MAX and _order(cause) >= _order(round_.causes[-1]):
        return job  # thousands of victims must not sort the causes again
    if (cause.kind.is_failure or cause.kind is CauseKind.NODE_LOST) and alerts.of_round(job).has_chaos:
        cause = replace(cause, text=f"{cause.text} (after a fault of --chaos)", by_chaos=True)
    causes = tuple(sorted((*round_.causes, cause), key=_order)[:CAUSES_MAX])
    if round_.broken_at is not None:
        return replace(job, round=replace(round_, causes=causes))
    round_ = replace(round_, causes=causes, broken_at=now)
    return recompute(replace(job, round=round_, short_at=None, enough_at=None, waiting_at=None), now)


def restate_cause(job: Job, cause: Cause, now: float) -> Job:
    """Return the job with this cause in place of the earlier one of the same worker."""
    round_ = job.round
    if job.ending is not None or round_ is None or round_.final or cause.failure is None:
        return job
    worker = (cause.uid, cause.failure.rank)
    others = tuple(it for it in round_.causes if it.failure is None or (it.uid, it.failure.rank) != worker)
    return add_cause(replace(job, round=replace(round_, causes=others)), cause, now)


def end_membership(job: Job, uid: NodeUid, end: MembershipEnd) -> Job:
    """Return the job with the end of this membership in the last round. The first end that is reported stands."""
    round_ = job.round
    if round_ is None or uid not in round_.index or uid in round_.ends:
        return job
    done = round_.done + (end is MembershipEnd.SUCCEEDED and round_.broken_at is None and not round_.is_service(uid))
    return replace(job, round=replace(round_, ends=round_.ends.set(uid, end), done=done))


def give_up_seat(job: Job, uid: NodeUid, end: MembershipEnd) -> Job:
    """Return the job in which this member has given up its seat for good. The caller must update the node, if it is
    attached."""
    round_ = job.round
    if round_ is None or uid not in round_.index or uid in round_.given_up:
        return job
    return replace(job, round=replace(round_, given_up=round_.given_up.set(uid, end)))


def give_up_surplus(job: Job, now: float) -> Job:
    """Return the job in which the last members of its round are spares, if an operator wants fewer nodes."""
    if job.round is None:
        return job
    seated = [seat.uid for seat in job.round.seats if seat.uid not in job.round.given_up]
    for uid in seated[job.spec.wanted_nodes :]:
        job = give_up_seat(job, uid, MembershipEnd.STOPPED)
        if (node := job.nodes.get(uid)) is not None:
            job = update_node(job, node, now)
    return job


def has_succeeded(job: Job, uid: NodeUid) -> bool:
    """Return whether the member succeeded in the last round before the round broke. This success is kept.

    Rule "Success is kept": If all workers of a node succeeded before the round broke, this success stands when the node
    leaves or is lost.
    Why: A finished node has nothing left to lose.
    Checked in tests/daemon/unit/core/rules/test_root_cause.py.
    """
    return job.round is not None and job.round.ends.get(uid) is MembershipEnd.SUCCEEDED


def has_saved(node: Node, round_: Round) -> bool:
    """Return whether its workers of this round have stopped as agreed. A member that has not heard of the round yet
    still reports those of an earlier one."""
    group = node.worker_group
    return group is not None and group.round_uid == round_.uid and group.phase is WorkerGroupPhase.DRAINED


def is_missed(job: Job, uid: NodeUid) -> bool:
    """Return whether the round breaks if this member goes. It does not if all its workers have succeeded, or have saved
    their state for an agreed stop, which others may still do."""
    if job.running is not None and uid in job.running.ends and has_saved(job.nodes[uid], job.running):
        return False
    return not has_succeeded(job, uid)


def fix_root_cause(job: Job, now: float) -> Job:
    """Return the job with the root cause of its broken round fixed, if the end of every member is known.

    Rule "Root cause": A round breaks at the first failure. Its cause is fixed when the end of every member is known: a
    lost node comes before the failures that follow from it, and secondary failures come last. A member that never
    reports to a new leader counts as lost before all failures, unless it is known to have outlived the break.
    Why: A collective fails faster than a lease expires, so the first report often blames the wrong node.
    Checked in tests/daemon/unit/core/rules/test_root_cause.py.

    Before that, `precedence.choose_root_cause` has let further evidence correct this order.

    While only peers of a failed worker have ended on a node, its other workers have 2 s to end by themselves, because
    the first one to fail may exit last (rdzv.node.agent.failures.first_failure).
    """
    round_ = job.round
    if job.ending is not None or round_ is None or round_.broken_at is None or round_.final:
        return job
    if not round_.has_ended:
        return job
    if job.peer_check.members:
        return job  # it may find another cause
    return _apply(job, round_, rule(job, round_, now), now)


def _apply(job: Job, round_: Round, ruling: Ruling, now: float) -> Job:
    cause, *others = round_.causes
    backoff = backoff_after(job, round_)
    if (trying := ruling.trying) is not None:
        retry_at = now + trying.pause_s if trying.pause_s else None
        replaced = cause.uid if trying.tries_spare else ""
        work = replace(job.work, streak=trying.streak, streak_at=now, retry_at=retry_at, replaced=replaced)
        job = replace(job, work=work)
        if trying.streak.was_free:
            backoff = replace(backoff, short_rounds=min(backoff.short_rounds, job.backoff.short_rounds))
    if trying is not None and trying.was_try and ruling.note == trying.note:
        cause = replace(cause, try_note=ruling.note)
    else:
        cause = replace(cause, note="; ".join(filter(None, (cause.note, ruling.note))))
    final = replace(round_, final=True, causes=(cause, *others))
    job = replace(job, round=final, backoff=backoff, apart_at=_apart_at(job, round_))
    job = bad_hosts.review(job, ruling.ledger, now, ruling.refuted)
    if recurring.of_round(job.work.streak.sightings, round_.number) is not None:
        job = bad_hosts.end_pauses_of(job, ruling.refuted, now)
    for pause in ruling.pauses:
        node = job.nodes[pause.uid]
        if pause.why is SitOut.UNREACHABLE:
            node = replace(node, unreachables=node.unreachables + 1)
        job = sit_out(job, node, now + pause.seconds, pause.why, now)
    if ruling.why is Why.SLOTS:
        job = replace(job, work=replace(job.work, has_excused_slots=True))
    if ruling.ending is not None:
        return end_failed(job, ruling.ending, now)
    return _charge(job, round_) if ruling.why is Why.FAILURE else job


def _apart_at(job: Job, round_: Round) -> float | None:
    """Return since when members of consecutive rounds have not reached each other. None: they have."""
    assert round_.broken_at is not None
    if round_.unreachable:
        return job.apart_at if job.apart_at is not None else round_.sealed_at
    lasted = round_.broken_at - round_.sealed_at >= job.spec.timing.short_round_s
    return None if lasted else job.apart_at  # a short round may have broken before a node noticed it


def _order(cause: Cause) -> tuple[bool, bool, bool, float]:
    """Return the sort key of a cause. Causes that no restart can repair come first, consequences of other failures
    last. Of those, a timeout comes first, because it closes connections. A lost node counts from its last message, a
    failure from the time when it happened."""
    victim = cause.failure if cause.failure is not None and cause.failure.likely_secondary else None
    return (not hopeless(cause), victim is not None, victim is not None and not timeout_in(victim.text), cause.at)


def _charge(job: Job, round_: Round) -> Job:
    watermark = job.watermark
    watermark = replace(
        watermark, restarts_used=watermark.restarts_used + 1, charged_round=round_.number, charged_round_uid=round_.uid
    )
    job = pauses.note_charge(job, round_)
    return replace(job, watermark=watermark)


def end_failed(job: Job, cause: Cause, now: float) -> Job:
    """Return the job, ended as failed with the exit code of its root cause."""
    code = exit_code_of(cause)
    return conclude(job, Ending(outcome=Outcome.FAILED, at=now, exit_code=code, cause=cause), now)


def conclude(job: Job, ending: Ending, now: float) -> Job:
    """Return the job with this end. All its waits are over."""
    return recompute(
        replace(job, ending=ending, peer_check=PeerCheck(), short_at=None, enough_at=None, waiting_at=None), now
    )


def sit_out(job: Job, node: Node, until_at: float, why: SitOut, now: float) -> Job:
    """Return the job in which this node gets no seat until that instant."""
    job = give_up_seat(job, node.uid, MembershipEnd.STOPPED)
    return update_node(job, replace(node, cooling_until_at=until_at, sits_out=why), now)


def exit_code_of(cause: Cause) -> int:
    """Return the exit code of a job that failed for this cause: that of the failed worker, or 128 + n for signal n.
    Whether it helps to run the job again is then unknown."""
    failure = cause.failure
    if failure is None or failure.kind == SPAWN:
        return RUN_AGAIN
    if failure.kind == MISTAKE:
        return USAGE
    if failure.kind in HOPELESS:
        return BAD_NUMBERS if failure.kind == DIVERGED else DO_NOT_RUN_AGAIN
    return 128 + failure.signal if failure.signal else failure.exit_code or 1
