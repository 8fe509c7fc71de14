"""Draws the events of a calm month."""

import enum
import random
from dataclasses import dataclass

SHORTEST_S = 2
LONGEST_S = 40  # TCP's back-off makes this a stall of 54 s, and torchrun's store waits for 60 s
SLOW_S = 135  # beyond the default limit for hangs
SHORT_S = 10  # beyond the lease


class Kind(enum.Enum):
    MANAGEMENT_CUT = "cut of the management link"
    CUT = "cut of both links"
    FREEZE = "freeze"
    SUSPENSION = "suspension"
    STARVED_LAUNCHER = "starved launcher"
    SLOW_SAVE = "slow save"
    SLOW_LOADER = "slow loader"
    KILLED_WORKER = "killed worker"
    KILLED_LAUNCHER = "killed launcher"
    POWER_LOSS = "loss of power"


class Target(enum.Enum):
    ONE = "one node"
    HALF = "half of the nodes"
    HEAD = "the head"  # the host of the leading daemon, or of torchrun's store
    ALL = "all nodes"


@dataclass(frozen=True)
class Event:
    kind: Kind
    target: Target = Target.ONE
    seconds: int = 0

    def __str__(self) -> str:
        return f"{self.kind.value}, {self.target.value}, {self.seconds} s" if self.seconds else self.kind.value


# Only our runs meet these. The first measures a restart, and all show that patience has not cost the recovery.
FAULTS = (Event(Kind.KILLED_WORKER), Event(Kind.KILLED_LAUNCHER), Event(Kind.POWER_LOSS))


def draw(seed: int) -> tuple[Event, ...]:
    """Return each kind of event for each of its targets, with lengths that cover their range evenly.

    The job learns each pause, so only the first event can exceed the limit for hangs. Odd seeds begin with the save.
    """
    first = Kind.SLOW_SAVE if seed % 2 else Kind.SLOW_LOADER
    other = Kind.SLOW_LOADER if seed % 2 else Kind.SLOW_SAVE
    cases = [(Kind.SUSPENSION, Target.ALL), (Kind.STARVED_LAUNCHER, Target.ONE), (other, Target.ONE)]
    for kind in (Kind.MANAGEMENT_CUT, Kind.CUT, Kind.FREEZE):
        cases += [(kind, target) for target in (Target.ONE, Target.HALF, Target.HEAD)]
    chance = random.Random(seed)
    chance.shuffle(cases)
    apart_s = (LONGEST_S - SHORTEST_S) / (len(cases) - 1)
    events = [Event(*case, round(SHORTEST_S + index * apart_s)) for index, case in enumerate(cases)]
    chance.shuffle(events)
    return Event(first, Target.ONE, SLOW_S), *events


def with_faults(calm: tuple[Event, ...], seed: int) -> tuple[Event, ...]:
    """Return the events of our runs. Even seeds kill the worker after the first event, when the zygote is warm.

    With --rescue, the start of the present round sets the wait for a silent node. That of round 1 has the imports too.
    """
    early = 0 if seed % 2 else 1
    return calm[0], *FAULTS[:early], *calm[1:], *FAULTS[early:]


def short() -> tuple[Event, ...]:
    return (
        Event(Kind.SLOW_SAVE, Target.ONE, SHORTEST_S),
        Event(Kind.MANAGEMENT_CUT, Target.HEAD, SHORT_S),
        Event(Kind.FREEZE, Target.ONE, SHORT_S),
    )
