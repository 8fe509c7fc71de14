"""The records with which one rank of a loop gets back to a boundary."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, ClassVar, TypeAlias

from rdzv.rescue.worker.drivers.loop.place import LoopPlace
from rdzv.rescue.worker.stored_record import StoredRecord

SmallState: TypeAlias = dict[str, Any]  # a result of `TrainingState.small`


@dataclass(frozen=True, kw_only=True)
class LoopPosition(StoredRecord):
    """The part of a position that each boundary stores again."""

    KEYS: ClassVar[Mapping[str, str]] = {"in_pass": "pass"}
    OMITTED: ClassVar[tuple[str, ...]] = (
        "in_pass",
        "batch",
        "next_marks",
        "reading_s",
        "loaders",
        "is_own_stop",
        "loaded",
        "items",
        "offsets",
    )

    in_pass: Any = None  # `Pass.position`, as `observer.detached` returns it
    batch: list[Any] | None = None  # a sample of the batch that follows the boundary
    next_marks: dict[str, Any] | None = None  # of that batch, and of the next item of each iterator; see `Mark`
    reading_s: float | None = None  # for which a resume reads data again
    loaders: dict[str, list[Any]] | None = None  # `loaders.outlines` at the beginning of the training
    is_own_stop: bool | None = None  # the script has stopped here, and may have saved this very step
    loaded: list[int | None] | None = None  # `Loaded.marks` of the state with which the round has begun
    items: list[str] | None = None  # `epoch_items.describe` of the first epoch and of the present one
    offsets: dict[str, int] | None = None  # `offsets.read` at the beginning of the training
    place: LoopPlace
    can_skip: bool  # the pass can leave out batches without loading them
    fetched: list[tuple[str, str]] = field(default_factory=list)  # the owners and keys of members that fetches change
    processes: list[Any]  # the loaders whose persistent processes have started
    buckets: dict[str, list[list[int]]] = field(default_factory=dict)  # the order of each DDP wrapper's gradients

    @classmethod
    def of(cls, stored: Mapping[str, Any]) -> LoopPosition:
        return super().of({**stored, "place": LoopPlace(**stored["place"])})

    def stored(self) -> dict[str, Any]:
        return super().stored() | {"place": dict(vars(self.place))}


@dataclass(frozen=True, kw_only=True)
class Began(StoredRecord):
    """The part that all boundaries of a pass have in common. The fields are in the order of an epoch."""

    KEYS: ClassVar[Mapping[str, str]] = {"of_pass": "pass"}
    OMITTED: ClassVar[tuple[str, ...]] = ("top", "start")

    epoch: SmallState | None = None  # at the beginning of the epoch. None: the loop has no `rdzv.epochs()`
    ends: list[SmallState] = field(default_factory=list)  # after each earlier pass of the epoch that has trained
    top: bytes | int | None = None  # `EpochTop.record`: the results of the lines before the pass
    start: SmallState | None = None  # after those lines
    of_pass: dict[str, Any] = field(default_factory=dict)  # `Pass.began`, with the `orders`

    @property
    def orders(self) -> list[dict[str, Any]]:
        """The shuffle states of the loaders that have begun in the pass."""
        return list(self.of_pass["orders"])
