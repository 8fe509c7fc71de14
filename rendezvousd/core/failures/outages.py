"""Failures in a row are one outage, which the job waits out (Outage).

No list of messages could distinguish an outage from a bug. So the job waits in proportion to what it has to lose, and
compares errors only with each other. The nodes keep this record as a memo, so it outlives a daemon without memory.
"""

from __future__ import annotations

from msgspec import Struct
from msgspec.structs import replace

from rendezvousd.common.verdicts import LONG_ROUND_S, automatic_timeout_s
from rendezvousd.core.failures.streak import Outage, RoundEnd, Streak

PAUSE_SHARE = 0.25  # of the outage so far. This bounds the time that the job loses after its end
PAUSE_MIN_S = 1.0
PAUSE_MAX_S = 60.0


class OutageDecision(Struct, frozen=True):
    """What a broken round means for an outage: its new state, whether the failure is free, and the pause before the
    next try."""

    outage: Outage | None
    was_try: bool = False  # the failure is free
    pause_s: float = 0.0
    tries_spare: bool = False


def timeout_s(given_s: float | None, trained_s: float) -> float:
    """Return for how long a job keeps trying in an outage that begins now: `given_s` from `--outage-timeout`, or if
    that is None, a time that grows with the `trained_s` seconds that it has trained."""
    return automatic_timeout_s(trained_s) if given_s is None else given_s


def is_over(streak: Streak, end: RoundEnd) -> bool:
    """Return whether the round that has just ended has trained, which ends an outage or shows that there was none.

    A new step shows that. A round that only repeats steps, or whose script reports none, must have run for five
    minutes, or for the timeout if that is shorter.
    """
    if end.is_new:
        return True
    if streak.has_steps and end.reached is None:
        return False
    return streak.outage is None or end.ran_s >= min(LONG_ROUND_S, streak.outage.timeout_s)


def decide(outage: Outage | None, end: RoundEnd, age_s: float, limit_s: float) -> OutageDecision:
    """Decide whether a failed round begins an outage or is a free try within one, and how long the job pauses before
    the next try. `outage`: the open one, or None. `age_s`: the job's age. `limit_s`: the timeout of a new outage.

    Rule "Outage": A failure is followed by a restart at once. If the next rounds fail by themselves without a new step,
    the job tries again after growing pauses, until `--outage-timeout` has passed. These tries use no restart, and count
    neither as short rounds, nor as lack of progress, nor against a node. If one node alone fails, a spare is tried
    once, without a pause.
    Why: Fast restarts would use up the job within seconds while a file server is away.
    Checked in tests/daemon/sim/test_outages.py.

    For example, a file server is away for two minutes. The first failure uses a restart. The next rounds fail before
    any step, and are repeated for free until one trains.
    """
    if outage is None:
        begins = end.is_failure and limit_s > 0
        return OutageDecision(Outage(began_s=age_s, timeout_s=limit_s) if begins else None)
    lasted_s = age_s - outage.began_s
    left_s = outage.timeout_s - lasted_s
    if not (outage.is_open and end.error):
        return OutageDecision(replace(outage, is_open=outage.is_open and left_s > 0))
    tries_spare = end.has_spare and not outage.has_tried_spare
    pause_s = min(max(PAUSE_MIN_S, PAUSE_SHARE * lasted_s), PAUSE_MAX_S, max(0.0, left_s))
    if tries_spare or end.sits_out:
        pause_s = 0.0
    outage = replace(
        outage,
        is_open=pause_s < left_s,
        tries=outage.tries + 1,
        has_tried_spare=outage.has_tried_spare or tries_spare,
    )
    return OutageDecision(outage, was_try=True, pause_s=pause_s, tries_spare=tries_spare)
