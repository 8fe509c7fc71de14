"""Which faults a seed draws, and at which steps. Both launchers meet the same ones."""

import enum
import random
from dataclasses import dataclass


class Kind(enum.Enum):
    KILL = "killed worker"
    EXCEPTION = "exception"
    HANG = "hang"
    DEAD = "dead host"
    SILENT = "silent host"
    FLAKY = "flaky host"
    UNFIT = "failed health check"
    PREEMPTION = "preemption"
    CUT = "cut link"
    DAEMON = "restart of the daemon"
    OUTAGE = "outage of the data"
    FULL_DISK = "full disk of logs"


# The counts are those of table 5 in "The Llama 3 Herd of Models" (arXiv:2407.21783). It names causes and no symptoms,
# so the kind of each row is our choice.
UNEXPECTED = {
    Kind.UNFIT: 148,  # faulty GPU
    Kind.KILL: 72 + 19 + 2,  # HBM3, SRAM, system memory
    Kind.EXCEPTION: 54,  # software bug
    Kind.DEAD: 32 + 3 + 2 + 2 + 2,  # unplanned maintenance, power supply, chassis, IO board, CPU
    Kind.CUT: 35,  # switch or cable
    Kind.HANG: 17 + 7,  # GPU system processor, NCCL's watchdog
    Kind.FLAKY: 6 + 6,  # silent data corruption, thermal interface
    Kind.SILENT: 7,  # NIC
    Kind.FULL_DISK: 3,  # SSD
    Kind.OUTAGE: 2,  # dependency
}
WEIGHTS = UNEXPECTED | {Kind.PREEMPTION: 47}  # the planned interruptions of the same 54 days

FAULTS = 20
STEPS = 600
CHECKPOINT_STEPS = 300  # about five minutes, as in the benchmark of a failure
GPU_S = 0.9  # with the work on the CPU, a step takes about a second
FIRST_OUTAGE_STEP = 400  # by then the default timeout is longer than the outage
# One fault of each of these kinds comes during another one. None of them destroys a copy of a shard.
OVERLAPPING = (Kind.KILL, Kind.DAEMON, Kind.FULL_DISK)
_OVERLAPPED = {Kind.EXCEPTION, Kind.DEAD, Kind.SILENT, Kind.UNFIT, Kind.PREEMPTION}


@dataclass(frozen=True)
class Fault:
    kind: Kind
    delay_s: float  # after the step of its incident
    rank: int  # whose worker or host it hits


@dataclass(frozen=True)
class Incident:
    """What happens when the job has finished a step for the first time."""

    step: int
    fault: Fault
    overlapping: Fault | None = None


@dataclass(frozen=True)
class Schedule:
    incidents: tuple[Incident, ...]
    veteran_rank: int  # the first host of this rank is never lost, so that a growth of its processes can show
    steps: int = STEPS
    gpu_s: float = GPU_S


def draw(seed):
    """Return a month with each kind once, and further faults by their weights."""
    chance = random.Random(seed)
    kinds = [kind for kind in Kind if kind is Kind.KILL or kind not in OVERLAPPING]
    kinds += chance.choices(list(WEIGHTS), list(WEIGHTS.values()), k=FAULTS - len(kinds) - len(OVERLAPPING))
    gap = STEPS / (len(kinds) + 1)
    steps = [round(gap * (index + 1 + chance.uniform(-0.2, 0.2))) for index in range(len(kinds))]
    chance.shuffle(kinds)
    while steps[kinds.index(Kind.OUTAGE)] < FIRST_OUTAGE_STEP:
        chance.shuffle(kinds)
    kind_at = dict(zip(steps, kinds, strict=True))
    busy_steps = chance.sample([step for step in steps if kind_at[step] in _OVERLAPPED], len(OVERLAPPING))
    overlapping = {step: _fault(kind, chance) for step, kind in zip(busy_steps, OVERLAPPING, strict=True)}
    incidents = tuple(Incident(step, _fault(kind_at[step], chance), overlapping.get(step)) for step in steps)
    return Schedule(incidents, veteran_rank=seed % 2)


def short(seed):
    """Return a schedule of a few minutes. It lacks the faults that need a long training or a long wait."""
    chance = random.Random(seed)
    incidents = (
        Incident(15, _fault(Kind.EXCEPTION, chance), _fault(Kind.FULL_DISK, chance)),
        Incident(35, _fault(Kind.DEAD, chance), _fault(Kind.KILL, chance)),
        Incident(55, _fault(Kind.UNFIT, chance), _fault(Kind.DAEMON, chance)),
    )
    return Schedule(incidents, veteran_rank=seed % 2, steps=70)


def _fault(kind, chance):
    return Fault(kind, delay_s=round(chance.random(), 2), rank=chance.randrange(2))
