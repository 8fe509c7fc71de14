"""The state of one step of a trainer."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any

from rdzv.rescue.worker.drivers.trainer.extensions import SharedReader
from rdzv.rescue.worker.saved_step import RankRow
from rdzv.state import changes
from rdzv.state.exchange import RankStates


class Treatment(Enum):
    REPLAYED = auto()  # the saved step overwrites its results
    SAVED = auto()  # it is read, and offered to the store
    RECORDED = auto()  # it follows a saved one, so a resume is checked against it
    COUNTED = auto()


def nothing_shared(*, is_copied: bool, is_dry_run: bool) -> dict[str, Any]:
    return {}


@dataclass(kw_only=True)
class Step:
    treatment: Treatment = Treatment.SAVED
    number: int = 0
    batch: str = ""  # its place, for people
    reads: int = 0  # the steps that this round has read, with this one
    gap: int = 0  # the unsaved steps before it
    shared: SharedReader = nothing_shared
    # From `begin_update` on:
    own: RankRow = field(default_factory=RankRow)
    rows: RankStates | None = None
    # From `end_update` on:
    is_final: bool = False  # an earlier round has ended with it
    updated: dict[str, Any] | None = None  # the captures of the optimizers
    refreshes: int = 0  # groups of hooks

    @property
    def is_read(self) -> bool:
        return self.treatment in (Treatment.REPLAYED, Treatment.SAVED)

    @property
    def is_audit(self) -> bool:
        return changes.is_audit(self.reads)

    @property
    def compares_all(self) -> bool:
        return self.is_audit or self.gap > 0
