"""Fix the root cause of a broken round, and apply what follows from it (Root cause).

membership/breaking.py collects the causes until the end of every member is known. Then the root cause is fixed once,
and uses a restart at most once.
"""

from __future__ import annotations

from msgspec.structs import replace

from rendezvousd.common.exit_codes import BAD_NUMBERS, DO_NOT_RUN_AGAIN, RUN_AGAIN, USAGE
from rendezvousd.common.model import DIVERGED, HOPELESS, MISTAKE, SPAWN, Outcome
from rendezvousd.core.failures import bad_hosts, pauses, recurring
from rendezvousd.core.failures.ruling import Ruling, Why, rule
from rendezvousd.core.job import Job
from rendezvousd.core.membership.breaking import sit_out
from rendezvousd.core.membership.cause import Cause
from rendezvousd.core.membership.ending import conclude
from rendezvousd.core.membership.host import SitOut
from rendezvousd.core.membership.state import Ending
from rendezvousd.core.round import Round
from rendezvousd.core.scaling.growth import backoff_after


def fix_root_cause(job: Job, now: float) -> Job:
    """Once all members of a broken round have ended, mark the round as `final`, and apply what its first cause costs: a
    restart, pauses for bad nodes, or the end of the job.

    Rule "Root cause": A round breaks at the first failure. Its cause is fixed when the end of every member is known: a
    lost node comes before the failures that follow from it, and secondary failures come last. A member that never
    reports to a new leader counts as lost before all failures, unless it is known to have outlived the break.
    Why: A collective fails faster than a lease expires, so the first report often blames the wrong node.
    Checked in tests/daemon/unit/core/failures/test_root_cause.py.

    Before that, `precedence.choose_root_cause` has let further evidence correct this order.

    While only peers of a failed worker have ended on a node, its other workers have 2 s to end by themselves, because
    the first one to fail may exit last (rdzv.node.agent.failures.first_failure).

    For example, node b loses its power. Node a reports a broken all-reduce after 1 s, and the lease of b expires after
    5 s. The root cause is the loss of b, so no restart is used.
    """
    round_ = job.round
    if job.ending is not None or round_ is None or round_.broken_at is None or round_.final:
        return job
    if not round_.has_ended:
        return job
    if job.failures.peer_check.members:
        return job  # it may find another cause
    return _apply(job, round_, rule(job, round_, now), now)


def _apply(job: Job, round_: Round, ruling: Ruling, now: float) -> Job:
    cause, *others = round_.causes
    backoff = backoff_after(job, round_)
    if (trying := ruling.trying) is not None:
        retry_at = now + trying.pause_s if trying.pause_s else None
        replaced = cause.uid if trying.tries_spare else ""
        job = replace(
            job,
            retry_at=retry_at,
            failures=replace(job.failures, streak=trying.streak, streak_at=now, replaced=replaced),
        )
        if trying.streak.was_free:
            backoff = replace(backoff, short_rounds=min(backoff.short_rounds, job.scaling.backoff.short_rounds))
    if trying is not None and trying.was_try and ruling.note == trying.note:
        cause = replace(cause, try_note=ruling.note)
    else:
        cause = replace(cause, note="; ".join(filter(None, (cause.note, ruling.note))))
    final = replace(round_, final=True, causes=(cause, *others))
    job = replace(
        job,
        round=final,
        scaling=replace(job.scaling, backoff=backoff),
        failures=replace(job.failures, apart_at=_apart_at(job, round_)),
    )
    job = bad_hosts.review(job, ruling.ledger, now, ruling.refuted)
    if recurring.of_round(job.failures.streak.sightings, round_.number) is not None:
        job = bad_hosts.end_pauses_of(job, ruling.refuted, now)
    for pause in ruling.pauses:
        node = job.nodes[pause.uid]
        if pause.why is SitOut.UNREACHABLE:
            node = replace(node, unreachables=node.unreachables + 1)
        job = sit_out(job, node, now + pause.seconds, pause.why, now)
    if ruling.why is Why.SLOTS:
        job = replace(job, failures=replace(job.failures, has_excused_slots=True))
    if ruling.ending is not None:
        return end_failed(job, ruling.ending, now)
    return _charge(job, round_) if ruling.why is Why.FAILURE else job


def _apart_at(job: Job, round_: Round) -> float | None:
    """Return the new value of `apart_at` after `round_`: since when the members of one round after the other have
    failed to reach the bootstrap store. None: they have reached it."""
    assert round_.broken_at is not None
    if round_.unreachable:
        return job.failures.apart_at if job.failures.apart_at is not None else round_.sealed_at
    lasted = round_.broken_at - round_.sealed_at >= job.spec.timing.short_round_s
    return None if lasted else job.failures.apart_at  # a short round may have broken before a node noticed it


def _charge(job: Job, round_: Round) -> Job:
    watermark = job.watermark
    watermark = replace(
        watermark, restarts_used=watermark.restarts_used + 1, charged_round=round_.number, charged_round_uid=round_.uid
    )
    job = pauses.note_charge(job, round_)
    return replace(job, watermark=watermark)


def end_failed(job: Job, cause: Cause, now: float) -> Job:
    """End the job as failed because of `cause`, which also decides its exit code."""
    code = exit_code_of(cause)
    return conclude(job, Ending(outcome=Outcome.FAILED, at=now, exit_code=code, cause=cause), now)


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
