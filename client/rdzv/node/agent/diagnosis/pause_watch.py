"""The default limit for hangs, which ends only a pause in which nothing moves (Pause with work). Pure.

It applies under `--rescue` without `--hang-timeout`. `hang_limits.py` has the usual limits, and this module extends
them. It does the same for a `--hang-timeout` whose steps are counted by default. All times of a pause are seconds since
the worker's last progress.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping

from msgspec import Struct, field
from msgspec.structs import replace

from rdzv.node.agent import messages
from rdzv.node.agent.diagnosis import hang_limits
from rdzv.node.agent.diagnosis.hang_limits import IdleTime, ProgressWatch, WorkerReading
from rdzv.node.agent.diagnosis.stages import Sign
from rdzv.page.layout import CHECKPOINT, NO_STEP
from rendezvousd.common.pauses import NO_PAUSES, LongestPause, Pauses, StoppedPause, WorkerPause

LONG_MIN_S = 1800.0
# Also before a true hang, the step goes on for a while, and the loaders fill their queues. So the looks begin later.
SETTLE_S = 10.0
SETTLE_STEPS = 3
PREFETCH_SHARE = 0.25  # of the usual limit. Slow loaders need longer, so work that ends by then extends nothing
LOOK_S = 2.0  # between the first looks. The interval grows, because each one reads the Flight Recorder
LOOK_SHARE = 0.04  # of the pause so far
LOOK_MAX_S = 30.0
LOOKS_MIN = 3  # in a pause between counted steps; the first one has no sample of the worker
DATA_BYTES = 64 << 10  # between two looks. Less is what a log writes, or a loop that polls a file
ENDED_MAX = 8  # this many changes of the phase also show that a worker has gone on


class Look(Struct, frozen=True, kw_only=True):
    """Counters of what a worker has done since its last progress: bytes moved, collectives finished, and positions in
    the code. Only their growth between two looks has a meaning."""

    moved_bytes: int = 0
    collectives: Mapping[str, int] = field(default_factory=dict)  # by group; a group may be missing
    new_places: int = 0
    moves: int = 0  # also back to an earlier place
    place: int = 0  # as in Pause
    saves: bool = False  # it is inside a library's function that writes a checkpoint
    group_timeout_s: float = 0.0

    def signs_since(self, before: Look) -> Sign:
        """Return the signs of life between an earlier look and this one."""
        signs = Sign.NONE
        if any(count > before.collectives.get(group, count) for group, count in self.collectives.items()):
            signs |= Sign.COLLECTIVE
        if (moved := self.moved_bytes - before.moved_bytes) > 0:
            signs |= Sign.DATA if moved >= DATA_BYTES else Sign.FEW_BYTES
        if self.new_places > before.new_places:
            signs |= Sign.NEW_PLACE
        if self.new_places and self.moves > before.moves:
            signs |= Sign.OLD_PLACE
        return signs


class PauseWatch:
    """Follows one worker from one report of progress to the next.

    From a series of `Look`, it decides whether the worker still does useful work, and how long the pause may last
    before it is a hang.
    """

    def __init__(self, reading: WorkerReading, stopped: StoppedPause | None) -> None:
        """Begin to follow a pause that starts at `reading`. `stopped`: the job's last hang, if that was at the same
        step; this pause may then show that it was no hang."""
        self.reading = reading
        self.idle_s = 0.0
        self.usual_s = 0.0  # the limit if nothing moves; 0: none
        self.repeats: StoppedPause | None = None  # that hang, if it was also at this place
        self._stopped = stopped
        self._seen = Look()  # the last look, with the greatest counts
        self._looks = 0
        self._looked_s = 0.0
        self._work = ""
        self._worked_s = 0.0  # when `_work` was last seen
        self._ran_s = 0.0  # when the training thread was last seen to move
        self._moved_s = 0.0
        self._long_from_s = 0.0
        self._alert_s = 0.0  # the earliest time for the alert

    @property
    def wants_look(self) -> bool:
        if not self.usual_s and self._stopped is None:
            return False
        if self._looks:
            return self.idle_s >= self._looked_s + self._interval_s
        return self.idle_s >= self._settle_s

    @property
    def _interval_s(self) -> float:
        return min(max(LOOK_S, LOOK_SHARE * self.idle_s), LOOK_MAX_S)

    @property
    def _settle_s(self) -> float:
        return min(max(SETTLE_S, SETTLE_STEPS * self.reading.step_s), (self.usual_s or math.inf) / 2)

    @property
    def work(self) -> str:
        """What the worker does in this pause, for an alert, such as "it reads or writes data". Empty: nothing has
        moved, or that is too long ago."""
        if self._work and self._goes_on(self._worked_s):
            return self._work
        return "it runs Python code" if self._seen.new_places and self._goes_on(self._ran_s) else ""

    def _goes_on(self, seen_s: float) -> bool:
        """Return whether work that was last seen `seen_s` into the pause still extends it.

        It does for the usual limit from then on. Work at the very beginning extends nothing, because loaders prefetch
        then.
        """
        from_s = seen_s if seen_s > PREFETCH_SHARE * self.usual_s else 0.0
        return not self.usual_s or self.idle_s < from_s + self.usual_s

    @property
    def saves(self) -> bool:
        return self._seen.saves or self.reading.phase == CHECKPOINT

    @property
    def long_s(self) -> float:
        return max(LONG_MIN_S, self._seen.group_timeout_s)

    def add(self, look: Look) -> Sign:
        """Compare `look` with the one before, note when the worker has last worked, and return the signs of life
        between the two."""
        if not self._has_long_limit:
            # A worker that has waited for another one moves too, until its step ends. That needs no alert.
            self._alert_s = max(self._alert_s, self.idle_s + self._settle_s)
        before = self._seen if self._looks else look
        self._looks += 1
        self._looked_s = self.idle_s
        self._seen = replace(
            look,
            moved_bytes=max(look.moved_bytes, before.moved_bytes),
            collectives={**before.collectives, **look.collectives},
        )
        signs = look.signs_since(before)
        if Sign.COLLECTIVE in signs:
            self._work = "its collectives finish"
            self._worked_s = self._moved_s = self._long_from_s = self.idle_s
        elif signs & (Sign.DATA | Sign.FEW_BYTES):
            self._work = "it reads or writes data"
            self._worked_s = self._moved_s = self.idle_s
        elif Sign.NEW_PLACE in signs or (look.saves and not before.saves):
            self._moved_s = self.idle_s
        if Sign.OLD_PLACE in signs:
            self._ran_s = self.idle_s
        if look.saves:
            self._long_from_s = self._moved_s
        # The worker's sampler begins at the first look, which therefore has no place.
        if self._stopped is not None and self._looks > 1 and self._is_at(self._stopped):
            self.repeats = self._stopped
        return signs

    def _is_at(self, stopped: StoppedPause) -> bool:
        return self._seen.place in stopped.places or (stopped.was_long and bool(self.work))

    def limit_s(self) -> float:
        """Return how many seconds this pause may last before it counts as a hang: the usual limit, or a longer one if
        the worker is seen to work or to save. 0: it has no limit.

        Rule "Pause with work": A pause in which a worker finishes collectives, reaches new places, or reads or writes
        data gets an alert and the long limit. It is a hang if that work has stopped for the usual limit, or if no
        collective has finished for the timeout of the process groups, and for at least 30 minutes. A save is a hang if
        nothing moves for 900 s. A pause at the step and the place of the last hang gets the long limit too, or none if
        that hang has had it.
        Why: No user has chosen this limit, and torchrun would wait. Load proves nothing, because NCCL spins in a wait.
        Checked in tests/daemon/sim/test_pauses.py.

        Example: the usual limit is 120 s. An evaluation of 10 minutes whose collectives finish gets one alert, and goes
        on. A worker that waits in one all-reduce is a hang after 120 s.
        """
        if not self.usual_s or (self.repeats is not None and self.repeats.was_long):
            return 0.0
        limit_s = self.usual_s
        if self.saves:
            limit_s = max(limit_s, self._moved_s + hang_limits.SAVE_S)
        if self._has_long_limit:
            limit_s = max(limit_s, self._long_from_s + self.long_s)
        return limit_s

    @property
    def _has_long_limit(self) -> bool:
        return self.repeats is not None or (bool(self.work) and not self.saves)

    def take_alert(self, rank: int) -> str:
        """Return the text of an alert that `rank` has outlasted its usual limit and gets the long one. It is returned
        once for each pause. Empty: none is due."""
        if not self._has_long_limit or not self.usual_s or self.idle_s < max(self.usual_s, self._alert_s):
            return ""
        if self.repeats is None and self.idle_s > max(self._worked_s, self._ran_s) + self.usual_s / 2:
            return ""  # its work may be over, and another rank may hang
        self._alert_s = math.inf
        return messages.long_pause(rank, self.idle_s, self.work, self.long_s if self.limit_s() else 0.0)

    def evidence(self) -> WorkerPause:
        return WorkerPause(
            step=None if self.reading.step <= NO_STEP else self.reading.step,
            place=self._seen.place,
            is_long=self._has_long_limit,
            works=self._has_long_limit or (self.saves and self.usual_s > 0),
        )


class CountedPause(PauseWatch):
    """A `PauseWatch` for a worker whose steps the launcher counts by itself, from its optimizer. Such a pause is a hang
    only if the worker finishes no collective, reaches no new line, and reads or writes nothing."""

    @property
    def _interval_s(self) -> float:
        return min(super()._interval_s, self.usual_s / (2 * LOOKS_MIN))

    @property
    def works(self) -> bool:
        """Whether the pause must not count as a hang: the worker has moved data, finished a collective or run code
        within its limit, or there are too few looks to rule that out.

        Rule "Counted pause": A pause between steps that are counted by default is a hang only if nothing has moved in
        it for --hang-timeout, or for 900 s in a save. Work has no limit.
        Why: The script declares no evaluation, save or upload, and torchrun would wait for them.
        Checked in tests/node/unit/agent/diagnosis/test_counted_steps.py.
        """
        moved_s = max(self._moved_s, self._ran_s)
        limit_s = max(self.usual_s, hang_limits.SAVE_S) if self.saves else self.usual_s
        is_still = self._looks >= LOOKS_MIN and self._looked_s >= moved_s + limit_s
        return not is_still and (moved_s > 0 or self.idle_s >= self.usual_s)


class HangWatch(ProgressWatch):
    """A `ProgressWatch` that gives a worker more time while it makes no step but still works, as in an evaluation.

    Under the default limit it learns together with the job's other nodes. Otherwise a worker with counted steps has no
    limit while it works.
    """

    known: Pauses = NO_PAUSES  # the caller sets it before each update, and reports what that has added
    after_step: int | None = None  # that the job had reached before this round
    watches: dict[int, PauseWatch] = field(default_factory=dict)  # by local rank; the caller adds the looks
    _ended: dict[int, list[PauseWatch]] = field(default_factory=dict)  # by local rank: since it has last trained

    def begin_round(self) -> None:
        super().begin_round()
        self.watches = {}
        self._ended = {}

    def update(self, readings: Mapping[int, WorkerReading], now: float) -> dict[int, IdleTime]:
        found = super().update(readings, now)
        extend = self._extend_default if self.limits.for_rescue else self._extend_counted
        self.watches = extend(readings, found)
        return found

    def excuse(self, ranks: Collection[int]) -> dict[int, IdleTime]:
        """Restart all limits, and return these local ranks as working.

        Call it in place of `update` while the launcher itself blocks its workers, as when nothing reads their output.
        """
        self.begin_round()
        self._after_phase = dict.fromkeys(ranks, 0.0)  # the others will need the time of a step to follow
        return dict.fromkeys(ranks, IdleTime(idle_s=0.0, limit_s=0.0, is_awaited=True, pause=WorkerPause(works=True)))

    def _extend_counted(
        self, readings: Mapping[int, WorkerReading], found: dict[int, IdleTime]
    ) -> dict[int, PauseWatch]:
        """Remove the limit in `found` for each worker with counted steps that still works in its pause. Return the
        `PauseWatch` of each worker with counted steps, by local rank."""
        watches: dict[int, PauseWatch] = {}
        for rank, reading in readings.items():
            idle = found[rank]
            has_exit_limit = reading.is_left and self.limits.exit_s is not None
            has_other_limit = reading.phase or has_exit_limit or idle.limit_s != self.limit_s(reading)
            if not reading.is_counted or not idle.limit_s or has_other_limit:
                continue
            watch = self.watches.get(rank)
            if not isinstance(watch, CountedPause) or watch.reading.changed != reading.changed:
                watch = CountedPause(reading, None)
            watch.idle_s = idle.idle_s
            watch.usual_s = idle.limit_s
            watches[rank] = watch
            found[rank] = replace(idle, pause=WorkerPause(works=watch.works))
            if watch.works:
                self._after_phase[rank] = 0.0  # the others will need the time of a step to follow
                found[rank] = replace(found[rank], limit_s=0.0, is_awaited=True)
        return watches

    def _extend_default(
        self, readings: Mapping[int, WorkerReading], found: dict[int, IdleTime]
    ) -> dict[int, PauseWatch]:
        """Extend the limit in `found` for each worker that has the default limit of `--rescue` and still works in its
        pause. Return the `PauseWatch` of each worker, by local rank."""
        watches = {}
        for rank, reading in readings.items():
            watch = self.watches.get(rank)
            if watch is not None and watch.reading.changed != reading.changed:
                self._end(rank, watch, reading)
                watch = None
            watch = watches[rank] = watch or PauseWatch(reading, self._stopped_at(reading))
            watch.reading = reading  # the worker may have been writing its page at the last poll
            watch.idle_s = self._idle[rank][1]
            is_default = self._is_default(reading) and found[rank].limit_s == self.limit_s(reading)
            watch.usual_s = found[rank].limit_s if is_default else 0.0
            if is_default:
                found[rank] = self._extended(rank, found[rank], watch)
        return watches

    def _is_default(self, reading: WorkerReading) -> bool:
        """Return whether this worker is under the default limit of `--rescue`: it is neither starting nor finished, and
        no timeout of a phase or of the exit applies."""
        has_exit_limit = reading.is_left and self.limits.exit_s is not None
        is_over = reading.done or reading.has_finished
        return not (reading.starts or is_over or reading.phase_limit_s or has_exit_limit)

    def _extended(self, rank: int, idle: IdleTime, watch: PauseWatch) -> IdleTime:
        pause = watch.evidence()
        if pause.works:
            self._after_phase[rank] = 0.0  # the others will need the time of a step to follow
        return replace(idle, limit_s=watch.limit_s(), is_awaited=idle.is_awaited or pause.works, pause=pause)

    def limit_of(self, rank: int, reading: WorkerReading) -> float:
        watch = self.watches.get(rank)
        if not self.limits.for_rescue or watch is None or watch.reading.changed != reading.changed or not watch.usual_s:
            return self.limit_s(reading)
        return watch.limit_s()

    def _stopped_at(self, reading: WorkerReading) -> StoppedPause | None:
        """Return the record of the job's last hang if this worker is at the step where that was, or if that step is
        unknown. None otherwise."""
        stopped = self.known.stopped
        if stopped is None or stopped.step is None:
            return stopped
        if reading.step > NO_STEP:
            return stopped if reading.step == stopped.step else None
        # It has finished no step since its resume. Ranks may have been a step apart at the hang.
        return stopped if self.after_step is not None and abs(self.after_step - stopped.step) <= 1 else None

    def _learn(self, reading: WorkerReading, took_s: float) -> None:
        """Learn from a pause of `took_s` that has ended, except under `--rescue`.

        There `_end` does it after the next step, because a true hang also ends with a report when its rescue begins.
        """
        if not self.limits.for_rescue:
            super()._learn(reading, took_s)

    def _end(self, rank: int, watch: PauseWatch, after: WorkerReading) -> None:
        """Note that the pause of `watch` has ended with the reading `after`. Its length raises later limits only once
        the training has really gone on."""
        watch.idle_s += hang_limits.TICK_S
        ended = self._ended.setdefault(rank, [])
        ended.append(watch)
        before = watch.reading
        is_plain_progress = after.phase_number == before.phase_number and not after.done
        if after.step != before.step or is_plain_progress or len(ended) > ENDED_MAX:
            for passed in self._ended.pop(rank):
                super()._learn(passed.reading, passed.idle_s)
                self._share(passed)

    def _share(self, passed: PauseWatch) -> None:
        """Add the length of a pause that has ended to `known`, which all nodes share, if it raises a limit or shows
        that the job's last hang was only a long pause."""
        phase = passed.reading.phase
        seconds = math.ceil(self._longest.get(phase, 0.0))
        harmless_s = (
            hang_limits.LEARNT_MIN_S / hang_limits.LEARNT_FACTOR
            if phase
            else hang_limits.RESCUE_MIN_S / hang_limits.RESCUE_FACTOR
        )
        stopped = None
        if passed.repeats is not None and passed.idle_s >= hang_limits.RESCUE_MIN_S / 2:
            stopped = replace(passed.repeats, has_passed=True)
            seconds = max(seconds, math.ceil(passed.idle_s))  # also among the first steps, which otherwise do not count
        if stopped is not None or seconds > max(harmless_s, self.known.longest_s(phase)):
            self.known = self.known.merge(Pauses(longest=(LongestPause(phase, seconds),), stopped=stopped))

    def _longest_s(self, phase: str) -> float:
        return max(super()._longest_s(phase), self.known.longest_s(phase))
