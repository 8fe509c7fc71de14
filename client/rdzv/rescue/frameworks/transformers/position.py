"""The record of all that only Trainer knows of one rank's step."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from rdzv.rescue.worker.stored_record import StoredRecord
from rdzv.state import generators


@dataclass(frozen=True, kw_only=True)
class TrainerPosition(StoredRecord):
    """It is read just before the update. All ranks share the `TrainerState`, so that is stored only once."""

    sums: dict[str, Any]  # the trainer's attributes that add up between two logs, such as the loss
    has_evaluated: bool
    before_prefetch: generators.States | None = None  # before the loader has read its last batch ahead
    tokens: int | None = None  # of the `TrainerState`. A replayed step may count others, as GRPO generates them again
