"""Split the time in which a job's workers ran into steps that were kept, and the rest (Goodput).

    workers start     first step                          last work      the round breaks
    |---- set-up -----|--- steps, phases, stalls ---------|--- stall ----|

The state of a job shows all of this as TRAINING. The tallies of its nodes split it, often afterwards. So
`TimeCorrections` holds corrections of the time `by_state`. Instants are ages of the job, which are the same for every
leader.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TypeAlias

from msgspec import Struct
from msgspec.structs import replace

from rendezvousd.common.model import Outcome, Tally
from rendezvousd.core.job import Job
from rendezvousd.core.membership.cause import CauseKind
from rendezvousd.core.status.avoidable import Costs
from rendezvousd.core.status.history import Activity, activity

# While a round runs, the time since its last work is a stall if it exceeds this many steps and a few heartbeats.
PATIENCE_STEPS, PATIENCE_S = 5, 3.0
STRETCHES_MAX = 100
ROUNDING_S = 1e-6

Doing: TypeAlias = tuple[Activity, CauseKind | None]  # an activity, and what broke the round before
Spent: TypeAlias = dict[Doing, float]  # seconds
Entries: TypeAlias = tuple[tuple[Doing, float], ...]  # the same as it is stored; entries add up


class Stretch(Struct, frozen=True):
    """The steps of one round that no later round has repeated so far, with the seconds that they took."""

    cause: CauseKind | None
    last_step: float
    steps: float
    seconds: float


class RoundTime(Struct, frozen=True, kw_only=True):
    """The times of one round whose workers have run: the job's time by state before and during it, and the tally that
    its nodes have reported."""

    uid: str
    cause: CauseKind | None  # that broke the round before
    before: Entries  # the job's time by state when all workers ran
    during: Entries | None = None  # and from then until the round's end; None: it runs
    succeeded: bool = False
    tally: Tally | None = None  # of all nodes
    first_at: float = 0.0  # the end of its first step


class TimeCorrections(Struct, frozen=True, kw_only=True):
    """The amounts by which a job's time by state must be corrected to show its goodput, such as training time that was
    really set-up or repeated steps. The last round is open, because its tallies may arrive after its end."""

    has_steps: bool = False  # workers have reported a step, so time without a tally is set-up
    is_measured: bool = False  # they have timed steps with numbers; otherwise the goodput is an upper bound
    closed: Entries = ()
    kept: tuple[Stretch, ...] = ()
    round: RoundTime | None = None
    costs: Costs = Costs()  # of the closed rounds

    @property
    def all_costs(self) -> Costs:
        return self.costs if self.round is None or self.round.tally is None else self.costs.after(self.round.tally)


def adopt(by_state: Spent) -> TimeCorrections:
    """Return the corrections for a history that an older release has stored without any. Without timed steps,
    TRAINING would count as SETTING_UP, so they move those seconds back."""
    trained = [(cause, seconds) for (it, cause), seconds in by_state.items() if it is Activity.TRAINING]
    moves = [((Activity.SETTING_UP, cause), -seconds) for cause, seconds in trained]
    return TimeCorrections(closed=(*moves, *(((Activity.TRAINING, cause), seconds) for cause, seconds in trained)))


def follow(corrections: TimeCorrections, job: Job, by_state: Spent) -> TimeCorrections:
    """Update `corrections` after a change of `job`: note the end of a round's time when it stops, and open a new round
    when all its workers run. `by_state`: the job's seconds in each state so far."""
    last, running = corrections.round, job.running if job.ending is None else None
    if last is not None and running is not None and running.uid == last.uid:
        # A restarted daemon has no running round until the nodes have returned it.
        return corrections if last.during is None else replace(corrections, round=replace(last, during=None))
    if last is not None and last.during is None:
        succeeded = job.ending is not None and job.ending.outcome is Outcome.SUCCEEDED
        corrections = replace(corrections, round=replace(last, during=_during(last, by_state), succeeded=succeeded))
    if running is None or activity(job) is not Activity.TRAINING:
        return corrections
    closed, kept = _close(corrections, by_state)
    cause = None if job.last_cause is None else job.last_cause.kind
    new = RoundTime(uid=running.uid, cause=cause, before=tuple(by_state.items()))
    corrections = replace(corrections, costs=corrections.all_costs)
    return replace(corrections, closed=tuple(add(closed).items()), kept=kept[-STRETCHES_MAX:], round=new)


def add_tally(corrections: TimeCorrections, tally: Tally, now: float) -> TimeCorrections:
    """Merge one node's `tally`, its measured time in steps and phases, into the open round of `corrections`. A tally of
    another round is ignored. `now` is the job's age."""
    last = corrections.round
    if last is None or last.uid != tally.round_uid:
        return corrections
    if tally.last_step is None and corrections.is_measured:
        return corrections  # other workers report their steps, and a count would hide those numbers
    first_at = now - tally.age_s
    replaces_count = tally.last_step is not None and not corrections.is_measured
    if last.tally is not None and last.tally.round_uid and not replaces_count:
        tally, first_at = last.tally.merge(tally), min(first_at, last.first_at)
    is_measured = corrections.is_measured or tally.last_step is not None
    return replace(
        corrections, has_steps=True, is_measured=is_measured, round=replace(last, tally=tally, first_at=first_at)
    )


def add_step(corrections: TimeCorrections, step: int, now: float) -> TimeCorrections:
    """Record that a client that sends no tally has reached `step` at the job's age `now`. All time between two such
    steps counts as work."""
    last = corrections.round
    if last is None or last.during is not None:
        return corrections
    if last.tally is None:
        return replace(
            corrections, has_steps=True, round=replace(last, tally=Tally(first_step=step, last_step=step), first_at=now)
        )
    if last.tally.round_uid or step == last.tally.last_step:
        return corrections
    span_s, steps = now - last.first_at, max(step - (last.tally.first_step or 0), last.tally.advanced)
    tally = replace(last.tally, span_s=span_s, worked_s=span_s, intervals=steps, advanced=steps, last_step=step)
    return replace(corrections, round=replace(last, tally=tally))


def time_spent(corrections: TimeCorrections, by_state: Spent) -> Spent:
    """Apply `corrections` to `by_state`, the job's seconds in each state, and return its seconds in each activity. If
    the job reports no steps, all time in which workers ran counts as training.

    Rule "Goodput": Only the time in steps that were kept counts as training. Each node reports a tally of its round,
    also after the round's end. Without steps, the figure is marked as an upper bound.
    Why: Workers also run while they load, save, hang, and make steps that are lost later.
    Checked in tests/daemon/unit/engine/test_goodput.py.

    Set-up counts as training until the job's first step, and lost steps count until a later round reports a step. The
    first step of a round, and each lost step, count with the mean time of a step in their round. A short checkpoint
    outside a phase counts as training, and so do long steps in close succession. If step numbers begin again within a
    round, only the steps since then can count as lost. A daemon without a backend knows only the time since its own
    start.

    The test compares 500 simulated jobs with what their workers really did. Each activity is within two percentage
    points.
    """
    if not corrections.has_steps:
        return by_state
    unsplit = (
        ((Activity.SETTING_UP if it is Activity.TRAINING else it, cause), seconds)
        for (it, cause), seconds in by_state.items()
    )
    return {doing: s for doing, s in add(unsplit, _close(corrections, by_state)[0]).items() if s > ROUNDING_S}


def catch_up(counters: Spent, spent: Spent) -> Spent:
    """Return `counters` advanced towards `spent` without decreasing any of them, as metrics require. Both have the same
    sum, so an activity that was counted too much stands still, and the time that passes goes to the others."""
    behind = {doing: max(0.0, seconds - counters.get(doing, 0.0)) for doing, seconds in spent.items()}
    owed, gaps = dict.fromkeys(Activity, 0.0), dict.fromkeys(Activity, 0.0)
    for doing in {**counters, **spent}:  # by activity, because time with an earlier cause does not come again
        owed[doing[0]] += spent.get(doing, 0.0) - counters.get(doing, 0.0)
        gaps[doing[0]] += behind.get(doing, 0.0)
    share = max(0.0, sum(owed.values())) / (sum(max(0.0, it) for it in owed.values()) or 1.0)
    gains = ((doing, s and s / gaps[doing[0]] * max(0.0, owed[doing[0]]) * share) for doing, s in behind.items())
    return add(counters.items(), gains)


def add(*entries: Iterable[tuple[Doing, float]]) -> Spent:
    """Sum the seconds of all `entries` by activity and cause."""
    found: Spent = {}
    for some in entries:
        for doing, seconds in some:
            found[doing] = found.get(doing, 0.0) + seconds
    return found


def negated(entries: Iterable[tuple[Doing, float]]) -> Entries:
    return tuple((doing, -seconds) for doing, seconds in entries)


def _during(round_: RoundTime, by_state: Spent) -> Entries:
    return tuple(add(by_state.items(), negated(round_.before)).items()) if round_.during is None else round_.during


def _close(corrections: TimeCorrections, by_state: Spent) -> tuple[Entries, tuple[Stretch, ...]]:
    """Settle the open round of `corrections`. Return all corrections, including those for its set-up, stalls and
    repeated steps, and the steps of all rounds that are still kept."""
    last = corrections.round
    if last is None or (tally := last.tally) is None:
        return corrections.closed, corrections.kept
    during = _during(last, by_state)
    ran_s = sum(seconds for (it, _), seconds in during if it is Activity.TRAINING)
    stopping_s = sum(seconds for (it, _), seconds in during if it is Activity.STOPPING)
    parts, steps_s = _split(last, tally, ran_s + stopping_s, stopping_s)
    moves = [((it, last.cause), seconds) for it, seconds in parts]
    moves += [((Activity.SETTING_UP, last.cause), -ran_s), ((Activity.STOPPING, last.cause), -stopping_s)]
    kept = list(corrections.kept)
    if tally.first_step is not None and tally.last_step is not None:
        stride = tally.advanced / tally.intervals if tally.advanced and tally.intervals else 1.0
        began_after = tally.first_step - stride
        while kept and (steps := min(kept[-1].steps, kept[-1].last_step - began_after)) > 0:
            it = kept.pop()
            lost_s = it.seconds * steps / it.steps
            moves += [((Activity.TRAINING, it.cause), -lost_s), ((Activity.REPEATING, last.cause), lost_s)]
            if steps < it.steps:
                kept.append(Stretch(it.cause, began_after, it.steps - steps, it.seconds - lost_s))
        kept.append(Stretch(last.cause, tally.last_step, tally.advanced + stride, steps_s))
    return (*corrections.closed, *moves), tuple(kept)


def _split(
    round_: RoundTime, tally: Tally, total_s: float, stopping_s: float
) -> tuple[list[tuple[Activity, float]], float]:
    """Divide the `total_s` seconds of a round into set-up, training, phases, stalls and so on, by its `tally`. Also
    return its seconds in finished steps. `stopping_s`: the length of its agreed stop."""
    first_s = round_.first_at - sum(seconds for _, seconds in round_.before)
    steps_s = max(0.0, tally.worked_s - tally.phases_s - tally.rescues_s)
    step_s = steps_s / tally.intervals if tally.intervals else 0.0
    own_s = min(step_s, max(0.0, first_s))  # no clock separates the first step from the set-up
    tail_s = max(0.0, total_s - first_s - tally.span_s)
    tail_stopping_s = min(tail_s, stopping_s)
    if round_.succeeded or tally.done:
        tail = Activity.IN_PHASES
    elif round_.during is None and tail_s < PATIENCE_STEPS * (step_s or max(0.0, first_s)) + PATIENCE_S:
        tail = Activity.TRAINING
    else:
        tail = Activity.STALLED
    # A daemon without the job's history may have seen only the end of the round.
    seen = total_s / (total_s - first_s) if first_s < 0 else 1.0
    parts, left_s = [], total_s
    for it, seconds in (  # workers go on for a while after a break, which is taken from the last parts
        (Activity.SETTING_UP, first_s - own_s),
        (Activity.TRAINING, steps_s + own_s),
        (Activity.RESCUING, tally.rescues_s),
        (Activity.IN_PHASES, tally.phases_s),
        (Activity.STOPPING, tail_stopping_s),
        (tail, tail_s - tail_stopping_s),
    ):
        parts.append((it, min(max(0.0, seconds) * seen, left_s)))
        left_s -= parts[-1][1]
    return [*parts, (Activity.STALLED, left_s)], parts[1][1]
