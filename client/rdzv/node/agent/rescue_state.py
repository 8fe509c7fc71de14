"""What a node knows of the rescues of its workers. rdzv.node.agent.rescue changes it."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct, field

from rendezvousd.common.model import Rescue, Rescued, RescueState


class Writing(Struct, frozen=True, kw_only=True):
    """A worker of this node writes a rescue."""

    local_rank: int
    due_at: float  # it is given up if it makes no progress until then
    printed_at: float
    text: str = ""  # its progress, for people


class RoundRescue(Struct, frozen=True, kw_only=True):
    """The rescue of the present worker group."""

    armed: frozenset[int] = frozenset()  # local ranks that are in a training that can be rescued
    asked_at: float | None = None  # when they were asked what they hold
    answered: frozenset[int] = frozenset()
    steps: Mapping[int, int] = field(default_factory=dict)  # that they hold, by local rank
    why_not: str = ""  # one of them holds none
    not_resumed: str = ""  # why this round does not continue from the last rescue
    writing: Writing | None = None
    result: Rescue | None = None  # of the write
    rescued: Rescued = Rescued()
    resumed: frozenset[str] = frozenset()  # the trainings that have resumed from a rescue, and those that follow them
    is_on_trial: bool = False  # see old_resumes.py
    unfit: str = ""  # why a worker cannot go on from its rescue
    has_advanced: bool = False  # the workers have made a new step in a training that can be rescued
    was_interrupted: bool = False  # an exception has left that training
    is_between: bool = False  # they have left that training for another, and have made no new step there
    set_aside: str = ""  # why the next round does not get the last rescue
    is_over: bool = False  # the workers may be stopped

    @property
    def goes_on(self) -> bool:
        return self.asked_at is not None and not self.is_over

    @property
    def busy(self) -> str:
        """Return what the workers do for the rescue, for people. Empty: nothing, or they wait for another node."""
        if self.writing is not None:
            return self.writing.text
        return "workers finish their step for a rescue" if self.goes_on and self.armed - self.answered else ""

    @property
    def report(self) -> Rescue:
        """Return what the daemon must know."""
        if self.result is not None:
            return self.result
        if self.writing is not None:  # also if it is given up: no other node may write until the worker has ended
            return Rescue(state=RescueState.WRITES)
        if self.is_over or not self.armed:
            return Rescue()
        if self.asked_at is None or self.armed - self.answered:
            return Rescue(state=RescueState.ARMED)
        return Rescue(state=RescueState.HOLDS, step=max(self.steps.values())) if self.steps else Rescue()


class Trials(Struct, frozen=True, kw_only=True):
    """The trainings of this node's workers in all rounds. Each one has a name, which its workers give."""

    training: str = ""  # the last one that a worker was in
    has_shards: bool = False  # that one is sharded, and the launcher holds its snapshots
    saved: frozenset[str] = frozenset()  # trainings that have a rescue
    dropped: frozenset[str] = frozenset()  # trainings whose rescue has been set aside
    announced: frozenset[str] = frozenset()  # trainings whose workers report that they resume


class FailedAt(Struct, frozen=True, kw_only=True):
    """Where and how a round has ended."""

    training: str
    step: int | None  # the last one that this node has finished in that round
    symptom: str  # empty: no worker has failed

    def is_after(self, other: FailedAt) -> bool:
        is_further = self.step is not None and (other.step is None or self.step > other.step)
        return is_further or self.training != other.training

    def repeats(self, other: FailedAt) -> bool:
        return self.symptom == other.symptom and not self.is_after(other)


class Resumes(Struct, frozen=True, kw_only=True):
    """The last rounds, if workers have failed by themselves in all of them. old_resumes.py changes it."""

    failures: int = 0  # of resumed rounds, since the rescue was last set aside
    stalls: int = 0  # those of them in a row that have made no new step
    failed: FailedAt | None = None  # the last round
    asides: int = 0
    is_bug: bool = False  # `failed` has also come without a resume
