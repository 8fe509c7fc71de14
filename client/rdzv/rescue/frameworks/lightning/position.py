"""The record of all that only Lightning knows of one rank's step."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, TypedDict

from rdzv.rescue.worker.stored_record import StoredRecord


class StreamStart(TypedDict):
    """How the present iteration of a stream has begun; see stream.py."""

    random: dict[str, bytes]
    is_first: bool  # of its process


class BeforeStep(TypedDict, total=False):
    """The `state_dict()` of the fit loop and of the datamodule, before the first batch of a step."""

    loop: dict[str, Any]
    data: dict[str, Any]
    stream: StreamStart


@dataclass(frozen=True, kw_only=True)
class LightningPosition(StoredRecord):
    """All fields but the first are read just before the update."""

    KEYS: ClassVar[Mapping[str, str]] = {"before_step": "position"}

    before_step: BeforeStep
    batch: dict[str, Any]  # the state of the RendezvousCallback
    callbacks: dict[str, Any]  # the states of the others, by their `state_key`
    savers: list[tuple[dict[str, Any], dict[str, Any]]]  # the state and the private attributes of each ModelCheckpoint
    outputs: dict[str, Any]  # the numbers that `training_step` has returned
    logged: dict[str, dict[str, Any]]  # the states behind `self.log`
    summed: list[str]  # the keys of those that are summed over the epoch
    metrics: dict[str, dict[str, Any]]  # the states of the module's torchmetrics
    has_validated: bool
    validation: bytes | None = None  # the result of `ValidationData.read`
    loaded_in: int | None = None  # the epoch in which the loader was made. None: it is not recorded
