"""Apply the rules about outages and rescues to a round whose root cause is known (Outage, Suspected rescue).

Nodes of stock torchrun report no recap. Their jobs get no verdict.
"""

from __future__ import annotations

from msgspec import Struct
from msgspec.structs import replace

from rendezvousd.common.durations import age_text
from rendezvousd.common.model import PROBED
from rendezvousd.common.verdicts import LONG_ROUND_S, Resume, RoundVerdict, has_trained
from rendezvousd.core.failures import bad_hosts, outages, typos
from rendezvousd.core.failures.culprits import error_in, has_own_rule, is_stranded, recap_of, to_blame
from rendezvousd.core.failures.ledger import FaultLedger
from rendezvousd.core.failures.streak import WHY_MAX, Position, RoundEnd, Streak
from rendezvousd.core.job import Job
from rendezvousd.core.membership import shape
from rendezvousd.core.membership.breaking import hopeless
from rendezvousd.core.persistence.memo import Memo, to_memo
from rendezvousd.core.rescue import resumes
from rendezvousd.core.round import Round

FREE = "this uses no restart"
EXCUSED = f"{FREE}, in case the resume has caused the error"


class Trying(Struct, frozen=True, kw_only=True):
    """How the job tries its next round after a broken one: its updated failure history, the pause before the round, and
    whether a spare replaces the failed node."""

    streak: Streak
    was_try: bool = False  # the broken round was a try of an outage
    pause_s: float = 0.0
    tries_spare: bool = False  # in the place of the root cause
    note: str = ""  # for people


def adopt(job: Job, memo: Memo | None, now: float) -> Job:
    """Take over the failure history and the fault ledger in `memo`, which a node has kept from an earlier daemon, if it
    covers later rounds than the job's own."""
    if memo is None or not job.failures.streak.round < memo.streak.round <= job.watermark.round:
        return job
    job = replace(job, failures=replace(job.failures, streak=memo.streak, streak_at=None))
    return bad_hosts.adopt(job, memo.ledger, memo.streak.round, now)


def decide(job: Job, round_: Round, end: RoundEnd, now: float) -> Trying | None:
    """Update the job's failure history with the broken `round_`, and decide whether the failure is free, how long the
    job pauses, and whether the next round resumes from its rescue. None: the nodes report no recaps, or the history is
    already past this round."""
    before = job.failures.streak
    if before.round == round_.number:  # an earlier daemon has decided
        return Trying(streak=before)
    if before.round > round_.number or not end.has_recaps:
        return None
    passed_s = end.ran_s if job.failures.streak_at is None else now - job.failures.streak_at
    streak = _with_progress(replace(before, round=round_.number, age_s=before.age_s + passed_s), end)
    streak = replace(streak, typo=typos.count(before, round_.causes[0], end))

    uid = round_.causes[0].uid
    own = recap_of(job, round_, uid if uid and not round_.is_service(uid) else round_.master.uid)
    of_trainer = replace(end, error=0) if round_.is_service(uid) else end  # no rescue explains the error of a service
    limit_s = 0.0
    if resumes.acts_at_once(before.trial, of_trainer):
        streak = replace(streak, outage=streak.outage and replace(streak.outage, is_open=False))
    elif own is not None and job.spec.max_restarts:
        limit_s = outages.timeout_s(own.outage_timeout_s, streak.trained_s)
    waiting = outages.decide(streak.outage, end, streak.age_s, limit_s)
    streak = replace(streak, outage=waiting.outage, tries=streak.tries + waiting.was_try)
    resuming = resumes.decide(streak, of_trainer, was_try=waiting.was_try, wait_s=limit_s)
    streak = replace(streak, trial=resuming.trial, error=end.error, was_free=waiting.was_try or resuming.is_free)
    if resuming.trial.resume is Resume.SET_ASIDE:
        streak = replace(streak, furthest=None)
    elif resuming.trial.resume is Resume.TAKE_BACK:
        streak = replace(streak, furthest=before.trial.aside)

    tries_spare = waiting.tries_spare or resuming.tries_spare
    note = _note(streak, end, waiting, tries_spare=tries_spare)
    return Trying(streak=streak, was_try=waiting.was_try, pause_s=waiting.pause_s, tries_spare=tries_spare, note=note)


def without_outage(trying: Trying) -> Trying:
    """Change `trying` for a round in which only a host has failed to start. The round is free, and neither counts as a
    try of an outage nor causes a pause."""
    outage = trying.streak.outage
    streak = replace(trying.streak, was_free=True, outage=outage and replace(outage, tries=0))
    streak = replace(streak, tries=streak.tries - trying.was_try)
    return Trying(streak=streak, tries_spare=trying.tries_spare)


def end_pause(job: Job, now: float) -> Job:
    """Clear `job.retry_at`, the pause before the next try of an outage, once it has passed or the job no longer waits
    for a round."""
    if job.retry_at is None or (now < job.retry_at and job.gathering):
        return job
    return replace(job, retry_at=None)


def is_probing(job: Job) -> bool:
    """Return whether the running round is a probe: a short round without the rescue, which tests whether resuming from
    it causes the failures."""
    streak = job.failures.streak
    return job.running is not None and job.running.number == streak.round + 1 and streak.trial.resume is Resume.PROBE


def describe_outage(job: Job, now: float, step: int | None = None) -> str:
    """Return the state of the job's outage, for people. Empty: no try has failed, or the outage is over.

    `step`: of the running round, if it has reported one.
    """
    streak = job.failures.streak
    outage = streak.outage
    if outage is None or not outage.tries or job.ending is not None:
        return ""
    if step is not None and (streak.furthest is None or step > streak.furthest.step):
        return ""
    if job.running is not None and now - job.running.sealed_at >= LONG_ROUND_S:
        return ""
    since_s = 0.0 if job.failures.streak_at is None else now - job.failures.streak_at
    lasted_s = streak.age_s + since_s - outage.began_s
    if lasted_s > outage.timeout_s and job.retry_at is None:
        return ""
    tries = "1 try has" if outage.tries == 1 else f"{outage.tries} tries have"
    return f"{tries} failed in {age_text(lasted_s)}, of {age_text(outage.timeout_s)} (--outage-timeout)"


def for_nodes(job: Job) -> RoundVerdict:
    """Return what all nodes must know about the last broken round, such as whether it was free and how to resume, with
    the memo that they keep."""
    streak = job.failures.streak
    trial = streak.trial
    return RoundVerdict(
        round=streak.round,
        error=streak.error,
        was_free=streak.was_free,
        is_try=streak.outage is not None and streak.outage.is_open,
        is_suspected=trial.suspicion is not None,
        resume=trial.resume,
        why=trial.why,
        drops_record=trial.asides > 1,
        has_aside=trial.aside is not None,
        memo=to_memo(streak, job.failures.hosts),
    )


def round_end(job: Job, round_: Round) -> RoundEnd:
    """Sum up a broken round from its root cause and the recaps of its nodes: how long it ran, which step it reached,
    its error, and whether a spare could replace the failed node."""
    recaps = [recap for seat in round_.seats if (recap := recap_of(job, round_, seat.uid)) is not None]
    assert round_.broken_at is not None
    cause = round_.causes[0]
    streak = job.failures.streak
    positions = (Position(recap.training, recap.step) for recap in recaps if recap.step is not None)
    reached = max(positions, key=lambda position: position.step, default=None)
    is_failure = cause.kind.is_failure and not hopeless(cause) and not has_own_rule(job, round_)
    unfit = next((recap.unfit for recap in recaps if recap.unfit), "")
    # A daemon that has taken the round over knows only the time since then.
    ran_s = max([round_.broken_at - round_.sealed_at, *(recap.ran_s for recap in recaps)])
    is_repeated = reached is not None and not reached.is_after(streak.furthest)
    return RoundEnd(
        has_recaps=bool(recaps or streak.round),
        ran_s=ran_s,
        reached=reached,
        is_new=has_trained(ran_s, has_step=reached is not None, reports_steps=streak.has_steps) and not is_repeated,
        is_failure=is_failure,
        error=error_in(cause) if is_failure and recaps else 0,
        has_resumed=any(recap.has_resumed for recap in recaps),
        has_probed=cause.failure is not None and cause.failure.kind == PROBED,
        unfit="" if hopeless(cause) else unfit[:WHY_MAX],
        has_spare=_has_spare(job, round_),
        restarts_left=job.spec.max_restarts - job.watermark.restarts_used,
    )


def _has_spare(job: Job, round_: Round) -> bool:
    uid = round_.causes[0].uid
    if to_blame(job, round_).keys() != {uid} or is_stranded(job, round_, uid):
        return False
    if round_.is_service(uid):
        return uid in job.nodes and not shape.lacking(job, {uid})
    is_full = len(round_.seats) >= job.spec.wanted_nodes
    return is_full and job.counts.newcomers_ready > 0 and shape.usable_without(job, {uid}) >= len(round_.seats)


def _with_progress(streak: Streak, end: RoundEnd) -> Streak:
    if streak.trial.resume is Resume.PROBE or not outages.is_over(streak, end):
        return streak
    return replace(
        streak,
        trained_s=streak.trained_s + end.ran_s,
        has_steps=streak.has_steps or end.reached is not None,
        furthest=end.reached if end.is_new or not end.has_resumed else streak.furthest,
        outage=None,
    )


def _note(streak: Streak, end: RoundEnd, waiting: outages.OutageDecision, *, tries_spare: bool) -> str:
    if waiting.was_try and tries_spare:
        return "outage: trying a spare"
    if waiting.was_try and waiting.outage is not None:
        which = "next try" if waiting.outage.is_open else "last try"
        return f"outage: {which} in {waiting.pause_s:.0f} s"
    notes = [FREE if end.unfit else EXCUSED] if streak.was_free and end.is_failure else []
    if tries_spare:
        notes.append("trying a spare")
    return "; ".join(notes)


def forget(job: Job) -> Job:
    """Drop the streak, the ledger and the pause of an outage, because an older job replaces this one."""
    return replace(job, retry_at=None, failures=replace(job.failures, hosts=FaultLedger(), streak=Streak()))


def note_late_round(job: Job, number: int) -> Job:
    """Remember that a node starts its workers without a zygote since round `number`, so that all nodes do the same."""
    is_new = job.failures.late_round < number <= job.watermark.round
    return replace(job, failures=replace(job.failures, late_round=number)) if is_new else job
