"""What one job leaves of its calm month. Instants are seconds since its start."""

from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from tests.bench.month.calm.events import Event
from tests.bench.month.record import Line

FILE_NAME = "calm.json"
TORCHRUN = "torchrun"
ENDPOINTS = ("head", "node", "folder")


@dataclass
class Record:
    endpoint: str  # one of ENDPOINTS, or TORCHRUN
    rescues: bool
    seed: int
    events: tuple[Event, ...]
    marks: list[float] = field(default_factory=list)  # the beginning of the first event, and then each one's end
    lines: list[Line] = field(default_factory=list)
    idle_share: float = 0.0  # of the machine's cores during the events
    error: str = "the run was interrupted"  # why the job has not ended by itself, with success

    @property
    def side(self) -> str:
        return f"{self.endpoint}-rescue" if self.rescues else self.endpoint

    @property
    def name(self) -> str:
        return f"calm-{self.seed}-{self.side}"

    def save(self, folder: Path) -> None:
        (folder / FILE_NAME).write_bytes(msgspec.json.encode(self))
