"""What a node knows of the rescues of its workers."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct, field

from rendezvousd.common.model import Rescue, Rescued, RescueState


class Writing(Struct, frozen=True, kw_only=True):
    """A rescue that one worker of this node is writing now, with the time at which it counts as stalled."""

    local_rank: int
    due_at: float  # it is given up if it makes no progress until then
    printed_at: float
    text: str = ""  # its progress, for people


class RoundRescue(Struct, frozen=True, kw_only=True):
    """The state of `--rescue` in the node's present round: which workers can be rescued, which step each holds, and how
    the write has ended."""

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
        """Return a line about what the workers do for the rescue, so that the daemon waits for them. Empty: they do
        nothing, or wait for another node."""
        if self.writing is not None:
            return self.writing.text
        return "workers finish their step for a rescue" if self.goes_on and self.armed - self.answered else ""

    @property
    def report(self) -> Rescue:
        """Return the `Rescue` for the node's report: whether its workers can be rescued, hold a step, write it, or have
        ended the write. The daemon chooses the writer by it."""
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
    """The state of `--rescue` that lasts from round to round: which trainings of this node's workers have a rescue, and
    whose rescue was set aside."""

    training: str = ""  # the last one that a worker was in
    has_shards: bool = False  # that one is sharded, and the launcher holds its snapshots
    saved: frozenset[str] = frozenset()  # trainings that have a rescue
    dropped: frozenset[str] = frozenset()  # trainings whose rescue has been set aside
    rescue_from: str = ""  # the value of --rescue-from with which a later job can continue this one
    announced: frozenset[str] = frozenset()  # trainings whose workers report that they resume
