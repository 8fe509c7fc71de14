"""What the page draws of a job: its step over time, and how each round began and ended.

Its size is bounded. Instants are seconds of Unix time.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field

from msgspec.structs import replace

from rendezvousd.common.model import Outcome, Resumed
from rendezvousd.core.diagnosis import hang_checks
from rendezvousd.core.job import Job
from rendezvousd.core.membership.cause import Cause, CauseKind
from rendezvousd.core.rescue import rescued
from rendezvousd.core.round import Round

POINTS_MAX = 600
GAP_S = 0.5  # between two points at first; it doubles whenever there are too many
ROUNDS_MAX = 50  # that are remembered; a traceback has a few KB
PLACES_MAX, RANKS_MAX = 20, 64  # of a hang: different stacks, and the ranks that each names


@dataclass(frozen=True, slots=True)
class Place:
    """Workers with the same stack."""

    stack: tuple[str, ...]  # innermost frame first; empty: unknown
    count: int
    workers: tuple[tuple[int, str], ...]  # the first ranks, each with its node


@dataclass(slots=True)
class RoundRecord:
    formed_at: float
    broke_at: float | None = None
    cause: Cause | None = None
    places: tuple[Place, ...] = ()  # if it hung; the rarest first
    phases_ms: dict[str, int] = field(default_factory=dict)  # of its start, each in its slowest node
    went_back: tuple[int, int] | None = None  # from which step, and to which
    rescue: str = ""  # what was rescued of it, for people; empty: not known yet, or the job has no --rescue
    resumed: Resumed = field(default_factory=Resumed)


@dataclass(slots=True)
class Timeline:
    points: list[tuple[float, int, int]] = field(default_factory=list)  # instant, round, step
    rounds: dict[int, RoundRecord] = field(default_factory=dict)  # by number, oldest first
    gap_s: float = GAP_S
    _running: int = 0  # the number of the round; 0: none

    def follow(self, job: Job, now: float) -> None:
        """Note what has changed in the job's last round."""
        round_ = job.round
        if round_ is None:
            return
        if round_.number not in self.rounds:
            if self.rounds and (last := self.rounds[max(self.rounds)]) is not None:
                last.broke_at, last.cause = last.broke_at or now, job.last_cause or last.cause
                last.rescue = rescued.describe(job, max(self.rounds)) or last.rescue
            self.rounds[round_.number] = RoundRecord(formed_at=now)
            if len(self.rounds) > ROUNDS_MAX:
                del self.rounds[min(self.rounds)]
        record, self._running = self.rounds[round_.number], round_.number if job.running is not None else 0
        if job.running is None and record.broke_at is None:
            record.broke_at = now
            if round_.cause is not None and round_.cause.kind is CauseKind.WORKER_HUNG:
                record.places = _places(job, round_)
        record.cause = round_.cause
        if (round_.final and job.ending is None) or (job.ending and job.ending.outcome is not Outcome.SUCCEEDED):
            record.rescue = rescued.describe(job, round_.number) or record.rescue
        if job.status.went_back_round == round_.number:
            record.went_back = job.status.went_back_steps
        self._note_last_step(job)

    def add_step(self, step: int, now: float) -> None:
        """Note the step of one node. Most calls change nothing."""
        points = self.points
        if self._running and (not points or points[-1][1] != self._running or now >= points[-1][0] + self.gap_s):
            self._add((now, self._running, step))

    def running_step(self) -> int | None:
        """Return a recent step of the running round. None: it has reported none."""
        if not self.points:
            return None
        _, number, step = self.points[-1]
        return step if number == self._running else None

    def add_start(self, number: int, phases_ms: dict[str, int]) -> None:
        """Note how long the phases of a round's start took on one node."""
        if (record := self.rounds.get(number)) is not None:
            record.phases_ms |= {name: max(ms, record.phases_ms.get(name, 0)) for name, ms in phases_ms.items()}

    def add_resume(self, number: int, resumed: Resumed) -> None:
        """Note the resume of one node. A difference on any node counts, and otherwise a check that has passed."""
        if (record := self.rounds.get(number)) is not None:
            telling = max(record.resumed, resumed, key=_weight)
            record.resumed = replace(telling, step=resumed.step or record.resumed.step)

    def _note_last_step(self, job: Job) -> None:
        reached = job.status.reached
        record = None if reached is None else self.rounds.get(reached.round)
        if reached is not None and record is not None and record.broke_at is not None:
            point = (record.broke_at, reached.round, reached.step)
            if not self.points or self.points[-1] < point:
                self._add(point)

    def _add(self, point: tuple[float, int, int]) -> None:
        points = self.points
        points.append(point)
        if len(points) > POINTS_MAX:
            self.gap_s = max(self.gap_s, 2 * (point[0] - points[0][0]) / POINTS_MAX)
            ends = {it[1]: it for it in points if it[1] in self.rounds}
            self.points = [it for at, it in enumerate(points) if at % 2 == 0 or ends.get(it[1]) is it]


def _weight(resumed: Resumed) -> tuple[bool, int, bool]:
    return resumed.differs, resumed.compared, bool(resumed.check)


def _places(job: Job, round_: Round) -> tuple[Place, ...]:
    alike: dict[tuple[str, ...], list[tuple[int, str]]] = defaultdict(list)
    for rank, (worker, seat) in sorted(hang_checks.evidence(job, round_).items()):
        alike[worker.stack].append((rank, seat.name))
    rarest = sorted(alike.items(), key=lambda it: len(it[1]))
    kept = rarest if len(rarest) <= PLACES_MAX else [*rarest[: PLACES_MAX - 1], rarest[-1]]
    return tuple(Place(stack, len(workers), tuple(workers[:RANKS_MAX])) for stack, workers in kept)
