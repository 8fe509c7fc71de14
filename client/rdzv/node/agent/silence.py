"""When workers have been outside of their steps for so long that the user must learn where they are. Pure."""

from __future__ import annotations

from collections.abc import Collection

from msgspec import Struct

from rdzv.node.agent.limits import Reading
from rendezvousd.common.vitals import NO_EXIT, NO_FIRST_STEP, Quiet


class SilenceWatch(Struct, kw_only=True):
    """Follows the workers of one round."""

    after_s: float  # until the first report; 0: never
    sees_steps: bool  # otherwise the workers may train without a sign of it
    quiet: Quiet | None = None
    _state: tuple[str, int] = ("", 0)  # the kind of the silence, and a number that changes with each sign of life
    _since: float = 0.0
    _fetches: int = 0
    _fetched_at: float = 0.0

    @property
    def applies(self) -> bool:
        """Whether the workers are outside of their steps, so that a silence is reported in time."""
        return bool(self._state[0])

    def update(self, readings: Collection[Reading], now: float) -> Quiet | None:
        """Return the silence to report. `readings`: of the workers that are alive."""
        state = self._state_of(readings)
        if state != self._state:
            self._state, self._since, self.quiet = state, now, None
        if (fetches := max((it.fetches for it in readings), default=0)) != self._fetches:
            self._fetches, self._fetched_at = fetches, now
        due_s = self.after_s if self.quiet is None else 2 * self.quiet.seconds
        if state[0] and now - self._since >= due_s > 0:
            skips = state[0] == NO_FIRST_STEP and fetches > 1 and now - self._fetched_at < self.after_s / 6
            note = (
                f"the data is read again up to the step at which the job resumes, {fetches} batches so far; "
                "rdzv.batches() needs no such skip for a stream with state_dict()"
            )
            self.quiet = Quiet(state[0], max(1, round(due_s)), note if skips else "")
        return self.quiet

    def _state_of(self, readings: Collection[Reading]) -> tuple[str, int]:
        if readings and all(it.is_left or (it.done and not it.phase) for it in readings):
            return NO_EXIT, sum(it.changed + it.updates for it in readings)
        starts = readings and self.sees_steps and not any(it.has_stepped for it in readings)
        return NO_FIRST_STEP if starts else "", 0
