"""Workers with learned imports that fail before they get as far as earlier ones get one more try without (Fall back).

If that try ends with the same failure, the learned imports were not its cause, and workers get them again.

How far a worker has got is its step, if the script reports steps, and otherwise the time that it has run.
"""

from __future__ import annotations

from msgspec import Struct
from msgspec.structs import replace

from rdzv.node.agent.facts import WorkerEnded
from rdzv.node.agent.model import Cause, Failure, later
from rendezvousd.common.model import PRELOAD
from rendezvousd.common.resumes import CRASHES
from rendezvousd.common.verdicts import error_words

AS_FAR = 0.75  # of the time of earlier workers, which have also waited for the imports of their peers
FAR_S = 600.0  # a worker that has run this long has got far enough in any case
FIRST_S = 60.0  # the same for the first workers of a spare
NOISE_S = 1.0


class Reach(Struct, frozen=True, kw_only=True):
    """The longest run time and the greatest step of the workers that one generation of the zygote has forked."""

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
    """Whether workers get the imports that the zygote has learned, and how far workers have got with and without
    them."""

    earlier: Reach | None = None  # the furthest of all zygotes before the present one
    present: Reach | None = None
    suspect: str | None = None  # the failure because of which workers start without learned imports
    cleared: frozenset[str] = frozenset()  # failures that have also come without them
    last: Failure | None = None  # the last root cause; the daemon sends its text only once

    @property
    def has_fallen_back(self) -> bool:
        return self.suspect is not None

    def after_worker(self, fact: WorkerEnded) -> LearnedImports:
        if fact.life is None:
            return self
        earlier, present = self.earlier, self.present
        new = Reach(generation=fact.life.generation, ran_s=fact.life.ran_s, step=fact.step)
        if present is not None and present.generation != new.generation:
            earlier, present = _further(present, earlier), None
        return replace(self, earlier=earlier, present=_further(new, present))

    def may_have_caused(self, fact: WorkerEnded) -> bool:
        """Return whether learned imports are suspected of this worker's failure: it had them, and has failed by itself
        sooner than earlier workers got. Call this after `after_worker`.

        Rule "Fall back": If the root cause is a worker with learned imports that failed before it got as far as earlier
        ones, all nodes do without them, until the same failure comes again. This uses no restart.
        Why: An optimisation must not fail a job.
        Checked in tests/node/unit/agent/preload/test_learned_imports.py.

        Example: round 1 reaches step 300 without learned imports, and round 2 raises at its start with them. Round 3
        starts without them, and uses no restart.
        """
        if fact.life is None or not fact.life.generation or self.present is None or self.has_fallen_back:
            return False
        is_own = (fact.exit_code or fact.signal in CRASHES) and not fact.victim and not fact.kind
        is_new = symptom_of(fact, fact.text or fact.life.error) not in self.cleared
        return fact.life.is_misfit or bool(is_own and is_new and self.present.is_behind(self.earlier))

    def after_cause(self, cause: Cause | None) -> LearnedImports:
        """Return the state after the daemon has named the root cause of a round.

        A final cause of the kind PRELOAD turns learned imports off, and the same failure without them turns them on
        again. All nodes follow this one cause, or each would cost the job a round.
        """
        if cause is None or (failure := cause.failure) is None:
            return self
        if not failure.text and self.last is not None and _identity(failure) == _identity(self.last):
            failure = replace(failure, text=self.last.text)
        learned = replace(self, last=failure)
        return learned._after_failure(failure) if cause.final else learned

    def _after_failure(self, failure: Failure) -> LearnedImports:
        symptom = symptom_of(failure, failure.text)
        if failure.kind == PRELOAD:
            return self if self.has_fallen_back else replace(self, suspect=symptom)
        if symptom != self.suspect:
            return self
        # An exit code alone is too common. If it comes early again, the workers get another try.
        return replace(self, suspect=None, cleared=self.cleared | {symptom} if failure.text else self.cleared)

    def text_of(self, fact: WorkerEnded) -> str:
        """Return the error text to report for a failed worker.

        If the launcher has read none, and nodes must compare this failure with others, it is the exception that the
        zygote has noted.
        """
        is_compared = self.has_fallen_back or self.may_have_caused(fact)
        return fact.text or (fact.life.error if is_compared and fact.life is not None else "")


def _identity(failure: Failure) -> tuple[int, int, float]:
    return failure.rank, failure.pid, failure.ended_unix_s


def symptom_of(end: Failure | WorkerEnded, text: str) -> str:
    """Return a key of the exit code, the signal and the words of the error `text`. Two failures with the same key count
    as the same failure."""
    return " ".join((str(end.exit_code), str(end.signal), *error_words(text)))


def _further(one: Reach, other: Reach | None) -> Reach:
    return one if other is None else replace(one, ran_s=max(one.ran_s, other.ran_s), step=later(one.step, other.step))
