"""Which workers would lose work if they had to leave their round now. Pure."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct, field

from rdzv.node.agent.progress_watch import Reading

LOOP_CALLS = 2  # a script that has called should_stop() this often calls it in a loop


class Look(Struct, frozen=True, kw_only=True):
    """What a worker's page and its process show."""

    reading: Reading
    idle_s: float  # since its last report; 0: it has made none
    step: int
    checks: int  # calls of world.check(), which each step has
    calls: int  # of should_stop()
    in_loop: bool  # it can leave its round with its process
    is_halted: bool  # by a signal


class BusyWatch(Struct, kw_only=True):
    """Follows the workers through one wait. All durations are in seconds."""

    must_leave: bool  # their round is over already
    steps_s: float | None  # --hang-timeout
    patience_s: float  # without it: the longest time without a sign of life
    _checks: dict[int, int] = field(default_factory=dict)  # by local rank, at the first look
    _phases: dict[int, tuple[int, int]] = field(default_factory=dict)  # by local rank: its phase, and the step in it

    def look(self, looks: Mapping[int, Look], waited_s: float) -> dict[int, str]:
        """Return what each busy worker does, by local rank."""
        return {rank: why for rank, it in looks.items() if not it.is_halted and (why := self._why(rank, it, waited_s))}

    def _why(self, rank: int, it: Look, waited_s: float) -> str:
        reading, checks = it.reading, self._checks.setdefault(rank, it.checks)
        if reading.phase and not self._trains_in_phase(rank, it):
            limit_s = self.steps_s if reading.is_paced else reading.phase_limit_s
            return "" if limit_s and it.idle_s > limit_s else f"is in the phase {reading.phase!r}"
        silent_s = min(it.idle_s, waited_s) if reading.changed else waited_s
        has_step_limit = self.steps_s is not None and reading.has_step_limit
        if it.idle_s > (self.steps_s or 0.0) if has_step_limit else silent_s > self.patience_s:
            return ""
        if reading.done:
            return "has finished its steps"
        is_between = it.in_loop and (self.must_leave or 0 < it.checks == checks)
        return "has not reached its next step" if is_between else ""

    def _trains_in_phase(self, rank: int, it: Look) -> bool:
        number, step = self._phases.get(rank, (-1, 0))
        if number != it.reading.phase_number:
            step = it.step
            self._phases[rank] = it.reading.phase_number, step
        return it.step > step + 1


def all_save(looks: Mapping[int, Look]) -> bool:
    """Return whether an agreed stop keeps work that these workers would lose otherwise."""
    return bool(looks) and all(it.calls >= LOOP_CALLS and not it.in_loop for it in looks.values())
