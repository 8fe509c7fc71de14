"""When the workers of a node have been quiet for long enough that the user must learn where they are. Pure.

`stages.TABLE` gives the signs of life and the alert of each stage. The daemon raises that alert (Quiet, Idle job).
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from msgspec import Struct
from msgspec.structs import replace

from rdzv.node.agent.diagnosis.hang_limits import HangLimits, WorkerReading
from rdzv.node.agent.diagnosis.stages import ACTIVITY, TABLE, Limit, Sign, StageRow, WorkerStage
from rendezvousd.common.alert_kinds import NO_FIRST_STEP, STALL
from rendezvousd.common.vitals import Alert, Quiet, Stall

POLL_S = 2.0
POLL_MAX_S = 3 * POLL_S  # a longer time between two polls does not count, because the job was probably suspended
LOOKS = 6  # within --warn-after
PAUSE_FACTOR = 5
# A worker whose collective times out prints that, and then fails. Output shows that a job goes on only after this time.
FAILS_WITHIN_S = 4.0
LIMIT_APPLIES = "the round ends at its time limit"


class Sample(Struct, frozen=True, kw_only=True):
    """One observation of all living workers of a node: their readings, and their signs of life since the last one."""

    readings: Sequence[WorkerReading] = ()
    signs: Sign = Sign.NONE  # since the last sample
    has_steps: bool = False  # in this round
    has_optimizer: bool = False
    join_call: str = ""  # in which the last look has found a worker
    join_looks: int = 0  # in a row that have found it there
    is_at_prompt: bool = False  # of a debugger


class AlertWatch(Struct, kw_only=True):
    """Decides from a series of `Sample` when a node's workers have been quiet for `--warn-after`.

    It then sets `stall` if they should be making steps or setting up, or `quiet` if their first step or their exit is
    overdue.
    """

    after_s: float  # 0: never
    limits: HangLimits = HangLimits()
    services: str = ""  # the names of those that the job needs
    quiet: Quiet | None = None
    stall: Stall | None = None
    _expects_steps: bool = False
    _has_peers: bool = False
    _row: StageRow = TABLE[WorkerStage.SET_UP]
    _stage: WorkerStage = WorkerStage.SET_UP
    _last: Sample = Sample()
    _at: float | None = None
    _age_s: float = 0.0  # of the round. The next four are on this clock
    _quiet_from_s: float = 0.0
    _active_s: float = -math.inf  # the last sign of ACTIVITY
    _fetched_s: float = 0.0
    _looked_s: float = 0.0
    _longest_s: float = 0.0  # of the pauses so far
    _has_stepped: bool = False  # in any round
    _alert_before: Alert | None = None  # the job's last one when `stall` began
    _ends_at: float | None = None  # of `stall`, after a sign that was no step

    def begin_round(self, *, expects_steps: bool, has_peers: bool) -> None:
        """Reset the clocks and the alerts for the workers of a new round. `expects_steps`: their steps will be visible,
        so a missing first step deserves an alert."""
        self._expects_steps = expects_steps
        self._has_peers = has_peers
        self.quiet = self.stall = self._at = self._ends_at = None
        self._age_s = self._quiet_from_s = self._fetched_s = self._looked_s = 0.0
        self._active_s = -math.inf
        self._last = Sample()

    @property
    def _quiet_s(self) -> float:
        return self._age_s - self._quiet_from_s

    def take_look(self) -> bool:
        """Return whether the sampler must now check the signs that are costly to read: collectives, file traffic and
        the position in the code. True also starts the interval until the next such check."""
        interval_s = self.after_s / LOOKS
        if not interval_s:
            return False
        is_due = self._age_s >= self._looked_s + interval_s
        if self._stage is WorkerStage.JOINING:
            is_due = is_due or self._last.join_looks == 1
        elif self._stage is WorkerStage.SET_UP and self._has_peers and self._quiet_s < interval_s:
            is_due = self._age_s >= max(self.after_s, 2 * self._looked_s)  # one may print while the others wait for it
        else:
            is_due = is_due and self._row.alert == STALL and self._quiet_s >= interval_s
        if is_due:
            self._looked_s = self._age_s
        return is_due

    def update(self, sample: Sample, now: float, *, alert: Alert | None = None) -> None:
        """Advance the quiet time with the next `sample`, and set or clear `stall` and `quiet`. `alert`: the job's last
        alert about a stall."""
        quiet_s = self._quiet_s
        self._age_s += 0.0 if self._at is None else min(now - self._at, POLL_MAX_S)
        self._at = now
        self._stage = self._stage_of(sample)
        before, self._row = self._row, TABLE[self._stage]
        if sample.signs & self._row.signs or before.alert != self._row.alert:
            self._end_pause(sample, quiet_s if before.alert == STALL else 0.0, is_named=alert != self._alert_before)
        elif sample.signs & ACTIVITY:
            self._active_s = self._age_s
        if _fetches(sample) != _fetches(self._last):
            self._fetched_s = self._age_s
        self._last = sample
        if self._row.alert == STALL and not sample.is_at_prompt:
            self._update_stall(alert)
        else:
            self.stall = self._ends_at = None
        self.quiet = self._due_quiet() if self._row.alert != STALL else None

    def _stage_of(self, sample: Sample) -> WorkerStage:
        """Return one `WorkerStage` for all workers in `sample`, such as SET_UP or STEPS. It selects the signs of life
        and the kind of alert that apply."""
        readings = sample.readings
        if readings and all(it.is_left or (it.done and not it.phase) for it in readings):
            return WorkerStage.LEFT
        starts = bool(readings) and not any(it.has_stepped for it in readings)
        if starts and self._expects_steps:
            return WorkerStage.STEP_DUE
        if readings and all(it.has_finished for it in readings):
            return WorkerStage.FINISHED
        if starts and sample.has_optimizer:
            return WorkerStage.STEP_DUE
        if starts and sample.join_call:
            return WorkerStage.JOINING
        if any(it.phase for it in readings):
            return WorkerStage.PHASE
        return WorkerStage.STEPS if sample.has_steps else WorkerStage.SET_UP

    def _end_pause(self, sample: Sample, quiet_s: float, *, is_named: bool) -> None:
        if sample.has_steps and not self._has_stepped:
            self._has_stepped = True
            self._longest_s = 0.0
        is_set_up = self._has_stepped and not self._last.has_steps  # it says nothing about the pauses between steps
        has_waited = self.stall is not None and not is_named  # another node has worked meanwhile
        if not is_set_up and not has_waited:
            self._longest_s = max(self._longest_s, quiet_s)
        self._quiet_from_s = self._age_s
        self._active_s = -math.inf
        self.quiet = None
        if self.stall is not None and is_named and Sign.STEP not in sample.signs:
            self._ends_at = self._ends_at or self._age_s + FAILS_WITHIN_S
        else:
            self.stall = self._ends_at = None

    def _update_stall(self, alert: Alert | None) -> None:
        works = self._age_s < self._active_s + self.after_s / 2
        if self._ends_at is not None:
            if self._age_s >= self._ends_at:
                self.stall = self._ends_at = None
        elif self.stall is not None:
            self.stall = replace(self.stall, works=self.stall.works and self._age_s < self._active_s + self.after_s)
        elif self.after_s and self._quiet_s >= max(self.after_s, PAUSE_FACTOR * self._longest_s):
            seconds = round(self._quiet_s)
            self.stall = Stall(seconds=seconds, has_steps=self._last.has_steps, note=self._remedy(), works=works)
            self._alert_before = alert

    def _remedy(self) -> str:
        """Return the advice at the end of a stall's alert: which option would restart the job, or that a limit is set
        and will end the round."""
        limit, is_set = self._row.limit, self._is_set(self._row.limit)
        if limit is Limit.EXIT:
            return "the script has finished" + ("" if is_set else f", so only {limit.value} would restart the job")
        if limit is Limit.PHASE and not is_set:
            return "with --hang-timeout, the timeout of rdzv.phase() would restart the job"
        if limit is Limit.PHASE and not any(it.phase_limit_s or it.is_paced for it in self._last.readings):
            return f"{limit.value} would restart the job"
        if limit is Limit.START and not is_set:  # that limit would also end a job whose steps are never seen
            if self._is_set(Limit.STEP):
                return "the limit for hangs applies from the first step"
            return "--hang-timeout would restart the job, once it has steps"
        return LIMIT_APPLIES if is_set else f"{limit.value} would restart the job"

    def _is_set(self, limit: Limit) -> bool:
        limits = self.limits
        if limit in (Limit.START, Limit.EXIT):
            return (limits.start_s if limit is Limit.START else limits.exit_s) is not None
        return limits.learns or limits.steps_s is not None

    def _due_quiet(self) -> Quiet | None:
        """Return the `Quiet` to report if the first step or the exit of the workers is overdue by `--warn-after`. None:
        it is not. A new one is made each time the wait has doubled."""
        is_joining = self._stage is WorkerStage.JOINING
        if is_joining and self._last.join_looks < 2:
            return None  # a healthy worker passes that call too
        from_s = 0.0 if is_joining else self._quiet_from_s
        if not self._age_s - from_s >= self.after_s > 0:
            return None
        due_s = self.after_s * 2 ** math.floor(math.log2((self._age_s - from_s) / self.after_s))
        seconds = max(1, round(due_s + from_s if self._row.alert == NO_FIRST_STEP else due_s))
        is_known = self.quiet is not None and self.quiet.seconds >= seconds
        return self.quiet if is_known else Quiet(self._row.alert, seconds, self._quiet_note())

    def _quiet_note(self) -> str:
        """Return the likely reason why no first step or exit has come, such as a wait for peers or for a service.

        Empty: none is known, and the daemon advises the option that would limit the wait.
        """
        if self._stage is WorkerStage.JOINING:
            return f"workers wait for their peers in {self._last.join_call}"
        starts, fetches = self._stage is WorkerStage.STEP_DUE, _fetches(self._last)
        if starts and fetches > 1 and self._age_s - self._fetched_s < self.after_s / LOOKS:
            return (
                f"the data is read again up to the step at which the job resumes, {fetches} batches so far; "
                "rdzv.batches() needs no such skip for a stream with state_dict()"
            )
        if starts and self.services:
            return f"the workers may wait for the service {self.services}"
        applies = starts or any(it.is_left for it in self._last.readings)
        return LIMIT_APPLIES if applies and self._is_set(self._row.limit) else ""


def _fetches(sample: Sample) -> int:
    return max((reading.fetches for reading in sample.readings), default=0)
