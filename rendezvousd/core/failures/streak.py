"""What a job remembers of its earlier rounds, to decide about the next failure. See failures.verdicts.

No record has this. Each node gets it as a memo, and returns that to the next daemon, so it also outlives a daemon
without memory. Times are seconds of the job's age, which is the sum of its rounds and the pauses between them.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from rendezvousd.common.verdicts import Resume

ERRORS_MAX = 16  # different errors that are remembered
WHY_MAX = 500  # characters

Seconds = Annotated[float, Meta(ge=0, le=1e12)]
Count = Annotated[int, Meta(ge=0, le=2**63 - 1)]
Digest = Annotated[int, Meta(ge=0, lt=2**32)]


class Position(Struct, frozen=True):
    """A finished training step, with the training that it belongs to. A script may have several trainings, whose steps
    each begin at 0."""

    training: Digest
    step: Count

    def is_after(self, other: Position | None) -> bool:
        return other is None or self.training != other.training or self.step > other.step


class Outage(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A time in which each round fails before it trains, as when a file server is away. The job tries again without
    using restarts, for up to `timeout_s`."""

    began_s: Seconds
    timeout_s: Seconds
    is_open: bool = True  # the next round begins within the timeout
    tries: Count = 0  # that have failed
    has_tried_spare: bool = False


class Suspicion(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The suspicion that resuming from a `--rescue` snapshot causes an error: it has ended each of the last resumed
    rounds, and has never come without a resume."""

    error: Digest
    began_s: Seconds
    rounds: Count = 0
    crawls: Count = 0  # the last of these rounds that have each made new steps
    has_tried_spare: bool = False


class Trial(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The evidence on whether the job's `--rescue` snapshot is the reason why resumed rounds fail, and what the next
    round does with it. See rescue/resumes.py."""

    own_errors: tuple[Digest, ...] = ()  # these have come without a resume
    counts: tuple[tuple[Digest, Count], ...] = ()  # how often each other error has ended a resumed round
    suspicion: Suspicion | None = None
    resume: Resume = Resume.USUAL  # of the next round
    why: str = ""
    proven: Digest = 0  # the error for which a rescue was last set aside
    aside: Position | None = None  # of that rescue, until the training has reached it again
    asides: Count = 0  # in a row, without another end of a round between them


class Typo(Struct, frozen=True, omit_defaults=True):
    """The mistake in the source that has ended the last rounds. See failures.typos."""

    error: Digest = 0  # of its whole line; 0: the last round had another end
    rounds: Count = 0


class Sighting(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The rounds that one error of the script has broken at one step. See failures.recurring."""

    error: Digest
    step: Count  # that has failed
    counts_from_round: bool = False  # as in Recap
    count: Count = 0  # of the rounds
    rounds: tuple[Count, ...] = ()  # the first few
    last_round: Count = 0
    hosts: tuple[tuple[str, str], ...] = ()  # the first few, each with the name of its node and of its machine
    text: str = ""  # the exception, once it has come on two hosts


class Streak(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a job remembers of its broken rounds to decide about the next failure: how far it has trained, an open
    outage, and errors that recur. It is updated once for each broken round."""

    round: Count = 0  # 0: no node has reported a recap
    age_s: Seconds = 0.0
    trained_s: Seconds = 0.0
    has_steps: bool = False  # the script reports its steps
    furthest: Position | None = None  # since the last round that has trained
    error: Digest = 0  # as in RoundVerdict
    was_free: bool = False  # the same
    outage: Outage | None = None
    trial: Trial = Trial()
    typo: Typo | None = None  # None: the job may have trained
    sightings: tuple[Sighting, ...] = ()  # the newest last
    tries: Count = 0  # that have failed, of all outages


class RoundEnd(Struct, frozen=True, kw_only=True):
    """The facts about a broken round that the rules for outages and rescues need, such as its length, its last step and
    its error. They come from its root cause and the recaps of its nodes."""

    has_recaps: bool  # of this round or an earlier one. Stock torchrun reports none
    ran_s: float
    reached: Position | None
    is_new: bool  # it has trained, and has not merely repeated steps
    is_failure: bool  # it uses a restart, unless a rule excuses it
    error: int  # 0: no worker has failed by itself
    has_resumed: bool
    has_probed: bool  # it was a probe, and has trained
    unfit: str
    has_spare: bool  # one node alone has failed, and another one can take its seat and its saved step
    sits_out: bool = False  # one node alone has failed, and the job goes on without it
    restarts_left: int
