"""When a node's workers have given no sign of life for so long that the user must learn where they are. Pure.

The daemon raises the alert if all nodes report this (Idle job).
"""

from __future__ import annotations

from collections.abc import Hashable

from msgspec import Struct

from rendezvousd.common.vitals import Alert, Stall

POLL_S = 2.0
POLL_MAX_S = 3 * POLL_S  # a longer time between two polls does not count, because the job was probably suspended
PAUSE_FACTOR = 5
# A worker whose collective times out prints that, and then fails. Output shows that a job goes on only after this time.
FAILS_WITHIN_S = 4.0


class Signs(Struct, frozen=True, kw_only=True):
    """What the workers of a node have done in their round. Only the changes of the values have a meaning."""

    steps: int = 0  # 0: they have made none
    others: Hashable = None  # their reports, their output and their collectives


class StallWatch(Struct, kw_only=True):
    """Follows the workers of a node, round after round."""

    after_s: float  # 0: never
    stall: Stall | None = None
    quiet_s: float = 0.0  # since the last sign
    _longest_s: float = 0.0  # of the pauses so far
    _has_stepped: bool = False  # in any round
    _signs: Signs = Signs()
    _at: float | None = None
    _alert_before: Alert | None = None  # the job's last one when `stall` began
    _ends_at: float | None = None  # of `stall`, after a sign that was no step

    def begin_round(self) -> None:
        self.stall = self._at = self._ends_at = None
        self.quiet_s = 0.0
        self._signs = Signs()

    def update(self, signs: Signs, now: float, *, alert: Alert | None, note: str) -> Stall | None:
        """Return the stall to report. `alert`: the job's last one about a stall. `note`: as in Stall."""
        if signs != self._signs:
            self._end_pause(signs, now, is_named=alert != self._alert_before)
        elif self._at is not None:
            self.quiet_s += min(now - self._at, POLL_MAX_S)
        self._signs = signs
        self._at = now
        if self._ends_at is not None and now >= self._ends_at:
            self.stall = self._ends_at = None
        elif self.stall is None and self.after_s and self.quiet_s >= max(self.after_s, PAUSE_FACTOR * self._longest_s):
            self.stall = Stall(seconds=round(self.quiet_s), has_steps=signs.steps > 0, note=note)
            self._alert_before = alert
        return self.stall

    def _end_pause(self, signs: Signs, now: float, *, is_named: bool) -> None:
        if signs.steps and not self._has_stepped:
            self._has_stepped = True
            self._longest_s = 0.0
        is_set_up = self._has_stepped and not self._signs.steps  # it says nothing about the pauses between steps
        has_waited = self.stall is not None and not is_named  # another node has worked meanwhile
        if not is_set_up and not has_waited:
            self._longest_s = max(self._longest_s, self.quiet_s)
        self.quiet_s = 0.0
        if self.stall is not None and is_named and signs.steps == self._signs.steps:
            self._ends_at = self._ends_at or now + FAILS_WITHIN_S
        else:
            self.stall = self._ends_at = None


def remedy(*, has_steps: bool, has_limit: bool, is_in_phase: bool, has_finished: bool) -> str:
    """Return the note of a Stall. `has_limit`: the job has a --hang-timeout, or the default one of --rescue."""
    if has_finished:
        return "the script has finished, so only --exit-timeout would restart the job"
    if is_in_phase:
        return "with --hang-timeout, the timeout of rdzv.phase() would restart the job"
    if not has_steps:
        return "--hang-timeout would restart the job, once it has steps (see --progress)"
    return "--hang-timeout ends the round at its limit" if has_limit else "--hang-timeout would restart the job"
