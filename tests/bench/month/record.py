"""What a run leaves for the checks, the figures and the plot. Instants are seconds since its start."""

import re
from dataclasses import dataclass, field

import msgspec

from tests.bench.failure import STEP, STEPS_PER_EPOCH
from tests.bench.harness import BenchFailed
from tests.bench.month.schedule import Kind, Schedule

FILE_NAME = "record.json"
ROUND_BEGINS = re.compile(r"^\[[\w-]+\] round (\d+): ")
ROUND_IS_OVER = re.compile(r"^\[[\w-]+\] round (\d+) is over: (.*)")


@dataclass(frozen=True)
class Line:
    """A line on the console of a host."""

    at: float
    host: str
    text: str

    @property
    def step(self):
        """The step whose end the program prints here, or 0. TRL prints only the epoch."""
        found = STEP.search(self.text)
        if not found:
            return 0
        return int(found["step"] or round(float(found["epoch"]) * STEPS_PER_EPOCH))


@dataclass
class Blow:
    """A fault as it has happened. A flaky host deals several."""

    at: float
    step: int  # of its incident
    kind: Kind
    host: str
    wait_s: float = 0.0  # the length of an outage, or the time until a hang was detected


@dataclass
class Record:
    program: str
    side: str
    seed: int
    schedule: Schedule
    machine: dict = field(default_factory=dict)
    lines: list[Line] = field(default_factory=list)
    blows: list[Blow] = field(default_factory=list)
    usage: dict[str, list[float]] = field(default_factory=dict)  # samples in order, by names such as "daemon: MB"
    error: str = "the run was interrupted"  # why the job has not ended by itself, with success
    weights: str = ""  # a digest
    calm_weights: str = ""  # that of a run without faults
    interval_s: float | None = None  # of --rescue-interval; None: auto

    @property
    def name(self):
        return f"{self.program}-{self.seed}-{self.side}"

    def save(self, folder):
        (folder / FILE_NAME).write_bytes(msgspec.json.encode(self))


def load(folder):
    """Return the record of the run in this folder. Raises BenchFailed if it is damaged."""
    return read(folder / FILE_NAME, Record)


def read(path, kind):
    """Return a record of this class. Raises BenchFailed if its file is damaged."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=kind)
    except (OSError, UnicodeError, msgspec.DecodeError) as error:
        raise BenchFailed(f"cannot read {path}: {error}") from None
