"""Workers with learned imports that fail before they get as far as earlier ones get one more try without (Fall back).

How far a worker has got is its step, if the script reports steps, and otherwise the time that it has run.
"""

from __future__ import annotations

import signal

from msgspec import Struct
from msgspec.structs import replace

from rdzv.agent.facts import WorkerEnded
from rdzv.agent.model import PRELOAD, Cause
from rdzv.agent.no_progress import later

AS_FAR = 0.75  # of the time of earlier workers, which have also waited for the imports of their peers
FAR_S = 600.0  # a worker that has run this long has got far enough in any case
FIRST_S = 60.0  # the same for the first workers of a spare
NOISE_S = 1.0
# A process causes these itself. Other signals come from outside.
_CRASHES = (signal.SIGSEGV, signal.SIGABRT, signal.SIGBUS, signal.SIGILL, signal.SIGFPE)


class Reach(Struct, frozen=True, kw_only=True):
    """How far the workers of one zygote have got."""

    generation: int
    ran_s: float = 0.0
    step: int | None = None

    def is_behind(self, earlier: Reach | None) -> bool:
        if earlier is None:
            return self.step is None and self.ran_s < FIRST_S
        if earlier.step is not None:
            return self.step is None or self.step < earlier.step
        return self.ran_s < min(AS_FAR * earlier.ran_s - NOISE_S, FAR_S)


class LearnedImports(Struct, frozen=True, kw_only=True):
    earlier: Reach | None = None  # the furthest of all zygotes before the present one
    present: Reach | None = None
    has_fallen_back: bool = False

    def after_worker(self, fact: WorkerEnded) -> LearnedImports:
        if fact.life is None:
            return self
        earlier, present = self.earlier, self.present
        new = Reach(generation=fact.life.generation, ran_s=fact.life.ran_s, step=fact.step)
        if present is not None and present.generation != new.generation:
            earlier, present = _further(present, earlier), None
        return replace(self, earlier=earlier, present=_further(new, present))

    def may_have_caused(self, fact: WorkerEnded) -> bool:
        """Return whether the learned imports are suspected of this failure. Call it after `after_worker`."""
        if fact.life is None or not fact.life.generation or self.present is None or self.has_fallen_back:
            return False
        is_own = (fact.exit_code or fact.signal in _CRASHES) and not fact.victim and not fact.kind
        return fact.life.is_misfit or bool(is_own and self.present.is_behind(self.earlier))

    def after_cause(self, cause: Cause | None) -> LearnedImports:
        """All nodes fall back together, or each would cost the job a round."""
        is_due = cause is not None and cause.final and cause.failure is not None and cause.failure.kind == PRELOAD
        return replace(self, has_fallen_back=True) if is_due else self


def _further(one: Reach, other: Reach | None) -> Reach:
    return one if other is None else replace(one, ran_s=max(one.ran_s, other.ran_s), step=later(one.step, other.step))
