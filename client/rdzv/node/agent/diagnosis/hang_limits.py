"""How long a worker may be silent before it hangs, and before it no longer counts as busy. Pure.

The launcher's WorkerWatcher polls the workers and passes its readings to the two classes here. Both take the limit from
`ProgressWatch.limit_s`, so a worker is waited for until it would hang.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct, field
from msgspec.structs import replace

from rdzv.node.agent.diagnosis.stages import TABLE, Limit, WorkerStage
from rdzv.page.layout import LOOP_CALLS, WAITS, Stage
from rendezvousd.common.pauses import WorkerPause

TICK_S = 0.5  # between two polls
# The longest time between two polls that counts. If more has passed, the launcher itself did not run, and probably the
# workers neither.
TICK_MAX_S = 3 * TICK_S
# For --hang-timeout=auto. Undeclared checkpoints take minutes, and the first one is always the longest seen.
LEARNT_MIN_S = 900.0
LEARNT_FACTOR = 3
# For --rescue without --hang-timeout. It can be short, because pause_watch.py extends it if anything moves.
RESCUE_MIN_S = 120.0
RESCUE_FACTOR = 5
SAVE_S = 900.0  # for a save in which nothing moves
NEARLY_S = 12.0  # before its limit, slow evidence of a worker is collected ahead
STEPS = ""  # the name of what is no phase
FIRST_STEPS_FACTOR = 5  # for steps that may still compile, tune kernels or fill caches


class HangLimits(Struct, frozen=True, kw_only=True):
    """How long a worker may make no progress, in seconds. None: no limit."""

    steps_s: float | None = None
    learns: bool = False  # --hang-timeout=auto: `steps_s` and limits of phases follow from the longest time seen
    for_rescue: bool = False  # with `learns`: steps have the shorter limit of --rescue, which no user has chosen
    start_s: float | None = None  # until the first progress
    exit_s: float | None = None  # after another worker has succeeded
    sleep_s: float | None = None  # in uninterruptible sleep, for any worker

    @property
    def exist(self) -> bool:
        return self.learns or any(it is not None for it in (self.steps_s, self.start_s, self.exit_s, self.sleep_s))


class WorkerReading(Struct, frozen=True, kw_only=True):
    """One worker's progress, phase and process state at one poll, from its shared memory and from /proc."""

    changed: int  # another value than last time: it has made progress; 0: it has never reported any
    phase: str = STEPS
    phase_limit_s: float = 0.0  # 0: none was given
    is_paced: bool = False  # the phase has the limit of a step
    is_save: bool = False  # the phase has the limit of a save
    phase_number: int = 0  # another value than last time: a phase has begun or ended
    stage: Stage = Stage.STEPS
    done: bool = False
    idle_s: float = 0.0  # since its last report; 0: it has made none
    step: int = 0
    step_s: float = 0.0  # the usual time of a step; 0: unknown
    checks: int = 0  # calls of world.check(), which each step has
    calls: int = 0  # of should_stop()
    in_loop: bool = False  # it can leave its round with its process
    sleeps: bool = False  # the process is in uninterruptible sleep
    is_halted: bool = False  # by a signal
    is_left: bool = False  # another worker of its round has succeeded
    has_stepped: bool = False  # in this round
    updates: int = 0  # of any optimizer, under --rescue
    fetches: int = 0  # batches that it has read to get back to the step at which it resumes
    has_finished: bool = False  # its script has returned, or has reached its total
    is_counted: bool = False  # its progress is that of the steps that are counted by default

    @property
    def starts(self) -> bool:
        """Whether the worker is still starting, so that `--start-timeout` applies to it instead of `--hang-timeout`."""
        return not self.changed or (self.stage is Stage.STARTING and not self.phase)


class IdleTime(Struct, frozen=True, kw_only=True):
    """How long a worker has made no progress, and how long it may. Both in seconds; a limit of 0 is none."""

    idle_s: float
    limit_s: float
    is_awaited: bool = False  # others may wait for it until its own limit
    pause: WorkerPause | None = None  # None: the limit does not depend on whether anything moves

    @property
    def is_overdue(self) -> bool:
        return self.idle_s >= self.limit_s > 0

    @property
    def is_nearly_overdue(self) -> bool:
        return self.idle_s >= max(self.limit_s / 2, self.limit_s - NEARLY_S) > 0


class ProgressWatch(Struct):
    """Counts for each worker how long it has made no progress, and computes its limit. It learns the longest pauses of
    all rounds, for `--hang-timeout=auto`."""

    limits: HangLimits
    _at: float | None = None  # of the last poll
    _idle: dict[int, tuple[WorkerReading, float]] = field(default_factory=dict)  # by local rank
    _slept: dict[int, float] = field(default_factory=dict)  # by local rank: seconds without interruption
    _longest: dict[str, float] = field(default_factory=dict)  # by phase: the longest time without progress
    _first_step_s: float = 0.0  # with `for_rescue`: the last of the first steps
    _after_phase: dict[int, float] = field(default_factory=dict)  # by local rank: seconds since its last phase

    def begin_round(self) -> None:
        self._at, self._idle, self._slept, self._after_phase = None, {}, {}, {}

    def update(self, readings: Mapping[int, WorkerReading], now: float) -> dict[int, IdleTime]:
        """Take one poll's `readings`, and return how long each worker has made no progress and how long it may, by
        local rank. `now` is in seconds of any monotonic clock."""
        passed_s = 0.0 if self._at is None else min(now - self._at, TICK_MAX_S)
        self._at = now
        found = {}
        for rank, reading in readings.items():
            before, idle_s = self._idle.get(rank, (reading, 0.0))
            if before.changed != reading.changed:
                self._learn(before, idle_s + passed_s)
                idle_s = 0.0
            elif self.limits.exit_s is not None and reading.is_left and not before.is_left:
                idle_s = 0.0
            else:
                idle_s += passed_s
            self._idle[rank] = reading, idle_s
            limit_s = self.limit_s(reading)
            is_awaited = self._is_awaited(rank, reading, passed_s, limit_s)
            found[rank] = IdleTime(idle_s=idle_s, limit_s=limit_s, is_awaited=is_awaited)
            slept_s = self._slept[rank] = self._slept.get(rank, 0.0) + passed_s if reading.sleeps else 0.0
            if self.limits.sleep_s is not None and slept_s >= self.limits.sleep_s:
                found[rank] = IdleTime(idle_s=slept_s, limit_s=self.limits.sleep_s)
        return found

    def _learn(self, reading: WorkerReading, took_s: float) -> None:
        if reading.starts:
            return
        if self.limits.for_rescue and reading.stage is Stage.FIRST_STEPS and not reading.phase:
            self._first_step_s = took_s  # only the last one counts, because the others compile
        else:
            self._longest[reading.phase] = max(self._longest.get(reading.phase, 0.0), took_s)

    def _is_awaited(self, rank: int, reading: WorkerReading, passed_s: float, limit_s: float) -> bool:
        """Return whether other workers may rightly be blocked by this one, so that their waiting is no hang.

        That holds during its first steps, during a phase, and for one step's limit after a phase.
        """
        if reading.phase:
            self._after_phase[rank] = 0.0
            return reading.phase != WAITS
        if rank in self._after_phase:
            self._after_phase[rank] += passed_s
        is_new = reading.stage is Stage.FIRST_STEPS or self._after_phase.get(rank, limit_s) < limit_s
        return is_new and limit_s > 0

    def limit_s(self, reading: WorkerReading) -> float:
        """Return how long this worker may make no progress before it hangs; 0: no limit."""
        limits = self.limits
        match TABLE[self._stage_of(reading)].limit:
            case Limit.EXIT:
                return (limits.exit_s or 0.0) if reading.is_left else 0.0
            case Limit.START:
                return limits.start_s or 0.0
            case Limit.PHASE:
                return self._phase_limit_s(reading)
            case Limit.FIRST_STEPS if limits.steps_s is not None:
                return max(FIRST_STEPS_FACTOR * limits.steps_s, limits.start_s or 0.0)
            case Limit.FIRST_STEPS if limits.for_rescue:
                return max(FIRST_STEPS_FACTOR * RESCUE_MIN_S, self.step_limit_s(), limits.start_s or 0.0)
            case _:
                return self.step_limit_s()

    def _stage_of(self, reading: WorkerReading) -> WorkerStage:
        if reading.is_left and self.limits.exit_s is not None:  # otherwise it keeps the limit that it has
            return WorkerStage.LEFT
        if reading.done or reading.has_finished:
            return WorkerStage.FINISHED
        if reading.starts:
            return WorkerStage.SET_UP
        if reading.phase or reading.is_paced or reading.is_save or reading.phase_limit_s:
            return WorkerStage.PHASE
        return WorkerStage.FIRST_STEPS if reading.stage is Stage.FIRST_STEPS else WorkerStage.STEPS

    def _phase_limit_s(self, reading: WorkerReading) -> float:
        if reading.is_paced:
            return self.step_limit_s()
        if reading.is_save:
            return self._learnt_s(reading.phase)
        if reading.phase_limit_s:
            return reading.phase_limit_s if self.limits.learns or self.limits.steps_s is not None else 0.0
        return self._learnt_s(reading.phase) if self.limits.learns and self._longest_s(reading.phase) else 0.0

    def limit_of(self, rank: int, reading: WorkerReading) -> float:
        """Return how long the worker with this local rank may make no progress; 0: no limit.

        Here it is `limit_s(reading)`, and `HangWatch` extends it while the worker does other work.
        """
        return self.limit_s(reading)

    def step_limit_s(self) -> float:
        """Return the limit of an ordinary step: --hang-timeout, or its learnt value; 0: none."""
        if self.limits.for_rescue:
            longest_s = max(self._longest_s(STEPS), self._first_step_s)
            return max(RESCUE_MIN_S, RESCUE_FACTOR * longest_s)
        return self._learnt_s(STEPS) if self.limits.learns else self.limits.steps_s or 0.0

    def _longest_s(self, phase: str) -> float:
        return self._longest.get(phase, 0.0)

    def _learnt_s(self, phase: str) -> float:
        return max(LEARNT_MIN_S, LEARNT_FACTOR * self._longest_s(phase))


class BusyWatch(Struct, kw_only=True):
    """Finds the workers that would lose work if they were stopped now, such as one in an evaluation. A new one is made
    for each wait."""

    progress: ProgressWatch
    must_leave: bool  # their round is over already
    patience_s: float  # the longest silence of a worker that has no limit and is in no phase
    _checks: dict[int, int] = field(default_factory=dict)  # by local rank, at the first poll
    _phases: dict[int, tuple[int, int]] = field(default_factory=dict)  # by local rank: its phase, and the step in it

    def update(self, readings: Mapping[int, WorkerReading], waited_s: float) -> dict[int, str]:
        """Return what each busy worker does, by local rank. `waited_s`: since the wait began."""
        running = ((rank, it) for rank, it in readings.items() if not it.is_halted)
        return {rank: why for rank, it in running if (why := self._why(rank, it, waited_s))}

    def _why(self, rank: int, it: WorkerReading, waited_s: float) -> str:
        checks = self._checks.setdefault(rank, it.checks)
        if it.phase and not self._trains_in_phase(rank, it):
            # A phase ends the wait at its own timeout, also if the worker cannot hang in it.
            own_s = self.progress.step_limit_s() if it.is_paced else it.phase_limit_s
            limit_s = self.progress.limit_of(rank, it) or own_s
            return "" if it.idle_s > limit_s > 0 else f"is in the phase {it.phase!r}"
        idle_s = it.idle_s if it.changed else waited_s
        limit_s = self.progress.limit_s(replace(it, phase=STEPS, phase_limit_s=0.0, is_paced=False))
        if idle_s > limit_s if limit_s else min(idle_s, waited_s) > self.patience_s:
            return ""
        if it.done:
            return "has finished its steps"
        is_between = it.in_loop and (self.must_leave or 0 < it.checks == checks)
        return "has not reached its next step" if is_between else ""

    def _trains_in_phase(self, rank: int, it: WorkerReading) -> bool:
        number, step = self._phases.get(rank, (-1, 0))
        if number != it.phase_number:
            step = it.step
            self._phases[rank] = it.phase_number, step
        return it.step > step + 1


def all_save(readings: Mapping[int, WorkerReading], *, has_snapshots: bool = False) -> bool:
    """Return whether all these workers would save their state at an agreed stop: each calls `should_stop()` regularly,
    and none keeps its state anyway in a loop over `rdzv.rounds()`."""
    needed_calls = 1 if has_snapshots else LOOP_CALLS  # such a training makes a call in each step
    return bool(readings) and all(it.calls >= needed_calls and not it.in_loop for it in readings.values())
