"""Which workers of a node have made no progress, or slept in the kernel, for longer than their limit. Pure."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct, field

from rdzv.page.layout import WAITS, Stage

TICK_S = 0.5  # between two looks
# The longest time between two looks that counts. If more has passed, the launcher itself did not run, and probably the
# workers neither.
TICK_MAX_S = 3 * TICK_S
# For --hang-timeout=auto. Undeclared checkpoints take minutes, and the first one is always the longest seen.
LEARNT_MIN_S = 900.0
LEARNT_FACTOR = 3
STEPS = ""  # the name of what is no phase
FIRST_STEPS_FACTOR = 5  # for steps that may still compile, tune kernels or fill caches


class Limits(Struct, frozen=True, kw_only=True):
    """How long a worker may make no progress, in seconds. None: no limit."""

    steps_s: float | None = None
    learns: bool = False  # --hang-timeout=auto: `steps_s` and limits of phases follow from the longest time seen
    start_s: float | None = None  # until the first progress
    sleep_s: float | None = None  # in uninterruptible sleep, for any worker

    @property
    def exist(self) -> bool:
        return self.learns or any(it is not None for it in (self.steps_s, self.start_s, self.sleep_s))


class Reading(Struct, frozen=True, kw_only=True):
    """What a worker's page shows."""

    changed: int  # another value than last time: it has made progress; 0: it has never reported any
    phase: str = STEPS
    phase_limit_s: float = 0.0  # 0: none was given
    is_paced: bool = False  # the phase has the limit of a step
    phase_number: int = 0  # another value than last time: a phase has begun or ended
    stage: Stage = Stage.STEPS
    done: bool = False
    sleeps: bool = False  # the process is in uninterruptible sleep

    @property
    def has_step_limit(self) -> bool:
        return bool(self.changed) and not self.done and self.stage is Stage.STEPS


class Idle(Struct, frozen=True, kw_only=True):
    """How long a worker has made no progress, and how long it may. Both in seconds; a limit of 0 is none."""

    idle_s: float
    limit_s: float
    is_awaited: bool = False  # others may wait for it until its own limit

    @property
    def is_overdue(self) -> bool:
        return self.idle_s >= self.limit_s > 0


class ProgressWatch(Struct):
    """Counts the time without progress of each worker, round after round."""

    limits: Limits
    _at: float | None = None  # of the last look
    _idle: dict[int, tuple[Reading, float]] = field(default_factory=dict)  # by local rank
    _slept: dict[int, float] = field(default_factory=dict)  # by local rank: seconds without interruption
    _longest: dict[str, float] = field(default_factory=dict)  # by phase: the longest time without progress
    _after_phase: dict[int, float] = field(default_factory=dict)  # by local rank: seconds since its last phase

    def begin_round(self) -> None:
        self._at, self._idle, self._slept, self._after_phase = None, {}, {}, {}

    def look(self, readings: Mapping[int, Reading], now: float) -> dict[int, Idle]:
        """Return the state of each worker. `now` is in seconds of any monotonic clock."""
        passed_s = 0.0 if self._at is None else min(now - self._at, TICK_MAX_S)
        self._at = now
        found = {}
        for rank, reading in readings.items():
            before, idle_s = self._idle.get(rank, (reading, 0.0))
            if before.changed != reading.changed:
                if before.changed and (before.phase or before.stage is not Stage.STARTING):
                    self._longest[before.phase] = max(self._longest.get(before.phase, 0.0), idle_s + passed_s)
                idle_s = 0.0
            else:
                idle_s += passed_s
            self._idle[rank] = reading, idle_s
            limit_s = self._limit_s(reading)
            is_awaited = self._is_awaited(rank, reading, passed_s, limit_s)
            found[rank] = Idle(idle_s=idle_s, limit_s=limit_s, is_awaited=is_awaited)
            slept_s = self._slept[rank] = self._slept.get(rank, 0.0) + passed_s if reading.sleeps else 0.0
            if self.limits.sleep_s is not None and slept_s >= self.limits.sleep_s:
                found[rank] = Idle(idle_s=slept_s, limit_s=self.limits.sleep_s)
        return found

    def _is_awaited(self, rank: int, reading: Reading, passed_s: float, limit_s: float) -> bool:
        """Return whether others may wait for this worker. After its phase, they get the time of a step."""
        if reading.phase:
            self._after_phase[rank] = 0.0
            return reading.phase != WAITS
        if rank in self._after_phase:
            self._after_phase[rank] += passed_s
        is_new = reading.stage is Stage.FIRST_STEPS or self._after_phase.get(rank, limit_s) < limit_s
        return is_new and limit_s > 0

    def _limit_s(self, reading: Reading) -> float:
        """Return the limit of a worker; 0: none."""
        if reading.done:
            return 0.0
        if not reading.changed or (reading.stage is Stage.STARTING and not reading.phase):
            return self.limits.start_s or 0.0
        if reading.is_paced:
            return self._steps_s()
        if reading.phase_limit_s:
            return reading.phase_limit_s if self.limits.learns or self.limits.steps_s is not None else 0.0
        if reading.phase:
            return self._learnt_s(reading.phase) if self.limits.learns and reading.phase in self._longest else 0.0
        if reading.stage is Stage.FIRST_STEPS and self.limits.steps_s is not None:
            return max(FIRST_STEPS_FACTOR * self.limits.steps_s, self.limits.start_s or 0.0)
        return self._steps_s()

    def _steps_s(self) -> float:
        return self._learnt_s(STEPS) if self.limits.learns else self.limits.steps_s or 0.0

    def _learnt_s(self, phase: str) -> float:
        return max(LEARNT_MIN_S, LEARNT_FACTOR * self._longest.get(phase, 0.0))
