"""Find out whether the job's rescue is the reason why resumed rounds fail (Suspected rescue, Probe).

one error ends each resumed round → a spare → the outage's time → a probe without the rescue
    the probe has the same error → it is the script's own
    the probe trains → the rescue once more → it fails alike → the rescue is set aside
"""

from __future__ import annotations

from msgspec import Struct
from msgspec.structs import replace

from rendezvousd.common.verdicts import LONG_ROUND_S, Resume
from rendezvousd.core.failures.streak import ERRORS_MAX, RoundEnd, Streak, Suspicion, Trial

ASIDES_MAX = 2  # the first one leaves a trainer its last checkpoint, and the second one leaves the choice to the script
CRAWLS_MAX = 10

SUSPECTED = "the same error has ended each resumed round"
PROBE_TRAINED = "the script trains without it"
FAILED_ALIKE = "the script trains without it, and fails again with it"
CLEARED = "the same error has come without it"


class ResumeDecision(Struct, frozen=True):
    """What the next round does with the job's rescue, and whether the last failure is free."""

    trial: Trial
    is_free: bool = False  # the failure uses no restart
    tries_spare: bool = False


def acts_at_once(trial: Trial, end: RoundEnd) -> bool:
    """Return whether the job must not wait out an outage after this failure, because resuming from its rescue is the
    likelier reason: it is being tested, does not fit, or has caused this error before."""
    if trial.resume in (Resume.PROBE, Resume.RETRY) and not end.is_new:
        return True
    is_proven = end.has_resumed and bool(end.error) and end.error == trial.proven
    return trial.asides < ASIDES_MAX and (bool(end.unfit) or is_proven)


def decide(streak: Streak, end: RoundEnd, *, was_try: bool, wait_s: float) -> ResumeDecision:
    """Decide after a broken round whether the next one resumes from the rescue as usual, is a probe without it, or sets
    it aside. `streak` has the age, the step and the outage after this round. `was_try`: an outage excuses its failure.
    `wait_s`: the timeout of an outage.

    Rule "Suspected rescue": A rescue is suspected only if one error ends each resumed round, and has never come without
    a resume. A spare is tried first, and the time of an outage passes. A rescue that does not fit is set aside at once.
    Why: A job that torchrun would finish must finish, but most errors come from outside and must cost no saved step.
    Checked in tests/daemon/sim/test_outages.py.

    For example, a KeyError ends every resumed round. After the outage's time, a probe without the rescue trains. The
    next resume fails alike, so the job goes back to the script's checkpoint.
    """
    did = streak.trial.resume
    trial = _without_passed_aside(replace(streak.trial, resume=Resume.USUAL, why=""), end)
    if did is Resume.PROBE:
        return _after_probe(trial, end)
    if end.unfit and trial.asides < ASIDES_MAX:
        return ResumeDecision(_set_aside(trial, end.unfit), is_free=True)
    if not end.error:
        return ResumeDecision(replace(trial, asides=0, suspicion=None if end.is_new else trial.suspicion))
    if not end.has_resumed or trial.asides >= ASIDES_MAX or end.error in trial.own_errors:
        return ResumeDecision(_with_own_error(trial, end.error))
    if did is Resume.RETRY and _fails_alike(trial.suspicion, end):
        trial = replace(trial, proven=end.error, aside=trial.aside or streak.furthest)
        return ResumeDecision(_set_aside(trial, FAILED_ALIKE), is_free=True)
    suspicion = _suspicion_after(streak, end)
    trial = replace(trial, suspicion=suspicion)
    if was_try:
        return ResumeDecision(trial)
    trial, is_free = _excuse(trial, end)
    if not _has_evidence(streak, suspicion, end, wait_s):
        return ResumeDecision(trial, is_free)
    if (end.has_spare or end.sits_out) and not suspicion.has_tried_spare:
        trial = replace(trial, suspicion=replace(suspicion, has_tried_spare=True))
        return ResumeDecision(trial, is_free, tries_spare=end.has_spare)
    return ResumeDecision(replace(trial, resume=Resume.PROBE, why=SUSPECTED), is_free)


def _after_probe(trial: Trial, end: RoundEnd) -> ResumeDecision:
    """Decide what follows a probe, a round that started without the rescue: try the rescue again if the probe trained,
    count the error as the script's own if it failed, or else repeat the probe.

    Rule "Probe": A probe starts without the rescue, changes no saved step, and ends at its first update. If it has the
    suspected error, the rescue is cleared. If it trains, the rescue is tried once more, and is set aside only if it
    fails alike. It is taken back if that error still comes without it before the training has reached its step.
    Why: An outage may end just before the probe, or begin again just after it.
    Checked in tests/daemon/sim/test_outages.py.
    """
    if end.has_probed:
        return ResumeDecision(replace(trial, resume=Resume.RETRY, why=PROBE_TRAINED), is_free=True)
    if not end.error:
        return ResumeDecision(replace(trial, resume=Resume.PROBE, why=SUSPECTED))
    if trial.suspicion is not None and end.error == trial.suspicion.error:
        trial = replace(trial, why=CLEARED)
    return ResumeDecision(_with_own_error(trial, end.error))


def _with_own_error(trial: Trial, error: int) -> Trial:
    """Record in `trial` that `error` is the script's own and not caused by resuming, which ends the suspicion of the
    rescue. A rescue that was set aside for this error is taken back."""
    others = [known for known in trial.own_errors if known != error]
    counts = tuple((known, count) for known, count in trial.counts if known != error)
    trial = replace(trial, own_errors=(*others, error)[-ERRORS_MAX:], counts=counts, suspicion=None, asides=0)
    if error != trial.proven:
        return trial
    if trial.aside is None:
        return replace(trial, proven=0)
    return replace(trial, proven=0, aside=None, resume=Resume.TAKE_BACK, why=CLEARED)


def _excuse(trial: Trial, end: RoundEnd) -> tuple[Trial, bool]:
    """Count the error that has ended a resumed round. Return the updated `trial`, and whether the failure uses no
    restart because the resume may have caused it.

    Only the most frequent error is free. So the job uses no more restarts than it has had errors that the rescue did
    not cause, whichever error the rescue causes. An error that returns after a long training is not excused again.
    """
    counts = dict(trial.counts)
    if end.error in counts and _has_trained_long(end):
        return trial, False
    most = max(counts.values(), default=0)
    count = counts.get(end.error, 0) + 1
    counts[end.error] = count
    kept = sorted(counts.items(), key=lambda entry: entry[1])[-ERRORS_MAX:]
    return replace(trial, counts=tuple(kept)), count > most


def _suspicion_after(streak: Streak, end: RoundEnd) -> Suspicion:
    suspicion = streak.trial.suspicion
    if suspicion is None or suspicion.error != end.error or _has_trained_long(end):
        suspicion = Suspicion(error=end.error, began_s=streak.age_s)
    has_tried_spare = suspicion.has_tried_spare or (streak.outage is not None and streak.outage.has_tried_spare)
    crawls = suspicion.crawls + 1 if end.is_new else 0
    return replace(suspicion, rounds=suspicion.rounds + 1, crawls=crawls, has_tried_spare=has_tried_spare)


def _has_evidence(streak: Streak, suspicion: Suspicion, end: RoundEnd, wait_s: float) -> bool:
    """Return whether the rescue is suspect enough for a probe: resumed rounds keep failing without a new step, or with
    only a few steps each, and an outage no longer explains that."""
    has_waited = streak.age_s - suspicion.began_s >= wait_s
    if not end.is_new:
        return suspicion.rounds > 1 and (has_waited or streak.outage is None or not streak.outage.is_open)
    return has_waited and suspicion.crawls > min(max(1, end.restarts_left), CRAWLS_MAX)


def _fails_alike(suspicion: Suspicion | None, end: RoundEnd) -> bool:
    if suspicion is None or suspicion.error != end.error or _has_trained_long(end):
        return False
    return not end.is_new or suspicion.crawls > 0


def _has_trained_long(end: RoundEnd) -> bool:
    return end.is_new and end.ran_s >= LONG_ROUND_S


def _set_aside(trial: Trial, why: str) -> Trial:
    return replace(trial, resume=Resume.SET_ASIDE, why=why, counts=(), suspicion=None, asides=trial.asides + 1)


def _without_passed_aside(trial: Trial, end: RoundEnd) -> Trial:
    is_passed = trial.aside is not None and end.reached is not None and not trial.aside.is_after(end.reached)
    return replace(trial, aside=None) if is_passed else trial
