"""What a job has learnt about the pauses of its workers, for the default limit of hangs under `--rescue`.

The daemon and each node keep a `Pauses`, and merge the other side's into it. So a spare gets it from the daemon, and a
new daemon from the nodes. The protocol has a message with the name of each class.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import Struct

PHASES_MAX = 16
PLACES_MAX = 16


class WorkerPause(Struct, frozen=True, kw_only=True):
    """Where one worker makes no progress."""

    step: int | None = None  # the last finished one; None: it has reported none in this round
    place: int = 0  # a digest of its line in the script; 0: unknown
    is_long: bool = False  # it has the long limit
    works: bool = False  # so the other workers wait for it until its own limit


class LongestPause(Struct, frozen=True):
    """The longest time without progress after which the training has gone on."""

    phase: str  # empty: outside of phases
    seconds: int


class StoppedPause(Struct, frozen=True, kw_only=True):
    """The last pause that the default limit has ended. It may have been no hang."""

    round: int
    step: int | None = None
    places: tuple[int, ...] = ()  # of the workers that the others have waited for
    was_long: bool = False
    restarts: int = 0  # that it has used
    max_restarts: int = 0  # of the job at that time
    has_passed: bool = False  # it has come again, and the training has gone on


class Pauses(Struct, frozen=True, kw_only=True):
    longest: tuple[LongestPause, ...] = ()
    stopped: StoppedPause | None = None

    def longest_s(self, phase: str) -> int:
        return next((pause.seconds for pause in self.longest if pause.phase == phase), 0)

    def merge(self, other: Pauses) -> Pauses:
        """Return what both know. The result does not depend on their order, so that all sides come to agree."""
        if other in (self, NO_PAUSES):
            return self
        by_phase: dict[str, LongestPause] = {}
        for pause in sorted((*self.longest, *other.longest), key=lambda pause: (-pause.seconds, pause.phase)):
            by_phase.setdefault(pause.phase, pause)
        stopped = max(filter(None, (self.stopped, other.stopped)), key=_recency, default=None)
        return Pauses(longest=tuple(by_phase.values())[:PHASES_MAX], stopped=stopped)


NO_PAUSES = Pauses()


def _recency(stopped: StoppedPause) -> tuple[int, bool, int, str]:
    return stopped.round, stopped.has_passed, stopped.restarts, repr(stopped)


def stopped_in(round_number: int, of_workers: Iterable[WorkerPause | None]) -> StoppedPause | None:
    """Return the record of a hang of these workers. None: the default limit applies to none of them."""
    pauses = [pause for pause in of_workers if pause is not None]
    if not pauses:
        return None
    return StoppedPause(
        round=round_number,
        step=pauses[0].step,
        places=tuple(sorted({pause.place for pause in pauses})[:PLACES_MAX]),
        was_long=any(pause.is_long for pause in pauses),
    )
