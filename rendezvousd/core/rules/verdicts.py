"""Apply the rules about outages and rescues to a round whose root cause is known (Outage, Suspected rescue).

Nodes before 0.8, and those of stock torchrun, report no recap. Their jobs get no verdict.
"""

from __future__ import annotations

from msgspec.structs import replace

from rendezvousd.common.model import NOT_FINITE, PRELOAD, PROBED, SPAWN
from rendezvousd.common.resumes import may_follow_from_resume
from rendezvousd.common.verdicts import HANG, Recap, Resume, Verdict, error_of
from rendezvousd.core import shape
from rendezvousd.core.differences import duration
from rendezvousd.core.model import Cause, CauseKind, Job, NodeUid, Round
from rendezvousd.core.rules import outages, resumes, suspects
from rendezvousd.core.streak import LONG_ROUND_S, WHY_MAX, Position, RoundEnd, Streak, to_memo

EXCUSED = "this error has come only after a resume, so it uses no restart"


def adopt(job: Job, streak: Streak | None) -> Job:
    """Return the job with what a node has kept for an earlier daemon, if that is newer."""
    if streak is None or not job.work.streak.round < streak.round <= job.watermark.round:
        return job
    return replace(job, work=replace(job.work, streak=streak, streak_at=None))


def is_free(job: Job, round_: Round) -> bool:
    """Return whether the verdict about this round excuses its failure."""
    return job.work.streak.round == round_.number and job.work.streak.was_free


def has_own_rule(job: Job, round_: Round, cause: Cause) -> bool:
    """Return whether another rule repeats the round without a restart: Fall back, Retry or Global batch."""
    if cause.failure is not None and cause.failure.kind in (PRELOAD, NOT_FINITE, PROBED):
        return True
    return cause.kind.is_failure and bool(job.work.node_counts) and len(round_.seats) not in job.work.node_counts


def may_shrink(job: Job, round_: Round) -> bool:
    """Return whether the nodes that have failed can leave the job, and no spare is tried in their place."""
    failed = suspects.to_blame(round_)
    if _has_spare(job, round_) or shape.usable_without(job, failed) < job.spec.min_nodes:
        return False
    return not any(_is_stranded(job, round_, uid) for uid in failed)


def decide(job: Job, round_: Round, now: float) -> Job:
    """Return the job with the verdict about its broken round. Looks at every member, once in a round."""
    before = job.work.streak
    recaps = {seat.uid: recap for seat in round_.seats if (recap := recap_of(job, round_, seat.uid)) is not None}
    if before.round >= round_.number or not (recaps or before.round):
        return job
    end = _round_end(job, round_, list(recaps.values()), now)
    passed_s = end.ran_s if job.work.streak_at is None else now - job.work.streak_at
    streak = _with_progress(replace(before, round=round_.number, age_s=before.age_s + passed_s), end)

    own = recaps.get(round_.causes[0].uid or round_.master.uid)
    limit_s = 0.0
    if resumes.acts_at_once(before.trial, end):
        streak = replace(streak, outage=streak.outage and replace(streak.outage, is_open=False))
    elif own is not None and job.spec.max_restarts:
        limit_s = outages.timeout_s(own.outage_timeout_s, streak.trained_s)
    waiting = outages.decide(streak.outage, end, streak.age_s, limit_s)
    streak = replace(streak, outage=waiting.outage)
    resuming = resumes.decide(streak, end, was_try=waiting.was_try, wait_s=limit_s)
    streak = replace(streak, trial=resuming.trial, error=end.error, was_free=waiting.was_try or resuming.is_free)
    if resuming.trial.resume is Resume.SET_ASIDE:
        streak = replace(streak, furthest=None)
    elif resuming.trial.resume is Resume.TAKE_BACK:
        streak = replace(streak, furthest=before.trial.aside)

    tries_spare = waiting.tries_spare or resuming.tries_spare
    work = replace(
        job.work,
        streak=streak,
        streak_at=now,
        retry_at=now + waiting.pause_s if waiting.pause_s else None,
        replaced=round_.causes[0].uid if tries_spare else "",
    )
    job = replace(job, work=work)
    note = _note(streak, end, waiting, tries_spare=tries_spare)
    return with_note(job, note) if note else job


def excuse(job: Job) -> Job:
    """Return the job whose last failure is the fault of a host. So it is free, and is shown as no outage."""
    outage = job.work.streak.outage
    streak = replace(job.work.streak, was_free=True, outage=outage and replace(outage, tries=0))
    return replace(job, work=replace(job.work, streak=streak, retry_at=None))


def end_pause(job: Job, now: float) -> Job:
    """Return the job without the pause before its next try, if that is over."""
    if job.work.retry_at is None or (now < job.work.retry_at and job.gathering):
        return job
    return replace(job, work=replace(job.work, retry_at=None))


def is_probing(job: Job) -> bool:
    """Return whether the running round is a probe."""
    streak = job.work.streak
    return job.running is not None and job.running.number == streak.round + 1 and streak.trial.resume is Resume.PROBE


def describe_outage(job: Job, now: float, step: int | None = None) -> str:
    """Return the state of the job's outage, for people. Empty: no try has failed, or the outage is over.

    `step`: of the running round, if it has reported one.
    """
    streak = job.work.streak
    outage = streak.outage
    if outage is None or not outage.tries or job.ending is not None:
        return ""
    if step is not None and (streak.furthest is None or step > streak.furthest.step):
        return ""
    if job.running is not None and now - job.running.sealed_at >= LONG_ROUND_S:
        return ""
    since_s = 0.0 if job.work.streak_at is None else now - job.work.streak_at
    lasted_s = streak.age_s + since_s - outage.began_s
    if lasted_s > outage.timeout_s and job.work.retry_at is None:
        return ""
    tries = "1 try has" if outage.tries == 1 else f"{outage.tries} tries have"
    return f"{tries} failed in {duration(lasted_s)}, of {duration(outage.timeout_s)} (--outage-timeout)"


def for_nodes(streak: Streak) -> Verdict:
    trial = streak.trial
    return Verdict(
        round=streak.round,
        error=streak.error,
        was_free=streak.was_free,
        is_try=streak.outage is not None and streak.outage.is_open,
        is_suspected=trial.suspicion is not None,
        resume=trial.resume,
        why=trial.why,
        drops_record=trial.asides > 1,
        has_aside=trial.aside is not None,
        memo=to_memo(streak),
    )


def recap_of(job: Job, round_: Round, uid: NodeUid) -> Recap | None:
    node = job.nodes.get(uid)
    if node is None or node.work is None or node.worker_group is None or node.worker_group.round_uid != round_.uid:
        return None
    return node.work.recap


def _round_end(job: Job, round_: Round, recaps: list[Recap], now: float) -> RoundEnd:
    assert round_.broken_at is not None
    cause = round_.causes[0]
    streak = job.work.streak
    positions = (Position(recap.training, recap.step) for recap in recaps if recap.step is not None)
    reached = max(positions, key=lambda position: position.step, default=None)
    is_failure = cause.kind.is_failure and not suspects.hopeless(cause) and not has_own_rule(job, round_, cause)
    unfit = next((recap.unfit for recap in recaps if recap.unfit), "")
    # A daemon that has taken the round over knows only the time since then.
    ran_s = max([round_.broken_at - round_.sealed_at, *(recap.ran_s for recap in recaps)])
    is_long_without_steps = not streak.has_steps and ran_s >= LONG_ROUND_S
    return RoundEnd(
        ran_s=ran_s,
        reached=reached,
        is_new=is_long_without_steps if reached is None else reached.is_after(streak.furthest),
        is_failure=is_failure,
        error=error_in(cause) if is_failure and recaps else 0,
        has_resumed=any(recap.has_resumed for recap in recaps),
        has_probed=cause.failure is not None and cause.failure.kind == PROBED,
        unfit="" if suspects.hopeless(cause) else unfit[:WHY_MAX],
        has_spare=_has_spare(job, round_),
        sits_out=may_shrink(job, round_) and bool(suspects.weigh(job, round_, now)[1]),
        restarts_left=job.spec.max_restarts - job.watermark.restarts_used,
    )


def error_in(cause: Cause) -> int:
    """Return the error of a failure. 0: the worker was killed from outside."""
    failure = cause.failure
    if failure is None or cause.kind is CauseKind.WORKER_HUNG:
        return HANG
    if failure.kind == SPAWN or may_follow_from_resume(failure.kind, failure.signal):
        return error_of(failure.text, failure.exit_code, failure.signal)
    return 0


def _has_spare(job: Job, round_: Round) -> bool:
    uid = round_.causes[0].uid
    if suspects.to_blame(round_) != {uid} or _is_stranded(job, round_, uid):
        return False
    is_full = len(round_.seats) >= job.spec.wanted_nodes
    return is_full and job.counts.newcomers_ready > 0 and shape.usable_without(job, {uid}) >= len(round_.seats)


def _is_stranded(job: Job, round_: Round, uid: NodeUid) -> bool:
    recap = recap_of(job, round_, uid)
    return recap is not None and recap.is_stranded


def _with_progress(streak: Streak, end: RoundEnd) -> Streak:
    if streak.trial.resume is Resume.PROBE or not outages.has_trained(streak, end):
        return streak
    return replace(
        streak,
        trained_s=streak.trained_s + end.ran_s,
        has_steps=streak.has_steps or end.reached is not None,
        furthest=end.reached if end.is_new or not end.has_resumed else streak.furthest,
        outage=None,
    )


def _note(streak: Streak, end: RoundEnd, waiting: outages.Decision, *, tries_spare: bool) -> str:
    if waiting.was_try and tries_spare:
        return "outage: trying a spare"
    if waiting.was_try and waiting.outage is not None:
        which = "next try" if waiting.outage.is_open else "last try"
        return f"outage: {which} in {waiting.pause_s:.0f} s"
    notes = [EXCUSED] if streak.was_free and end.is_failure else []
    if tries_spare:
        notes.append("trying a spare")
    return "; ".join(notes)


def with_note(job: Job, note: str) -> Job:
    """Return the job whose root cause names this consequence."""
    assert job.round is not None
    cause, *others = job.round.causes
    return replace(job, round=replace(job.round, causes=(replace(cause, note=note), *others)))
