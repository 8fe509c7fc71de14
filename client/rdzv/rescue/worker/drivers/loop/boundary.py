"""What a rank knows of one boundary: first with its tensors, and then without them, so that the update can go on."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from torch import Tensor

from rdzv.rescue.worker.saved_step import RankRow, Stored
from rdzv.rescue.worker.sharing import Sharing, Survey
from rdzv.rescue.worker.tensor_keys import Key
from rdzv.state.changes import Probe


@dataclass(kw_only=True)
class Boundary:
    """The state of one rank at the beginning of an iteration, as the training thread has captured it."""

    step: int
    places: tuple[int, int]  # see `Seal`. One of them must be the same on all ranks
    is_audit: bool = False
    number: int = 0  # in the plan, once it is submitted
    is_open: bool = True  # its tensors may still be read
    small: dict[str, Any] | None = None  # None: it was not captured
    large: dict[Key, Tensor] = field(default_factory=dict)
    probe: Probe = field(default_factory=lambda: Probe((), ()))
    position: dict[str, Any] = field(default_factory=dict)
    began: dict[str, Any] = field(default_factory=dict)  # the part of that which a whole pass has in common
    drawn: bytes | None = None  # by the processes of loaders
    on_gpu: Any = None


@dataclass(frozen=True, kw_only=True)
class Reading:
    """All that the vote on a boundary needs. It has no tensor of the training."""

    step: int = 0
    places: tuple[int, int] | None = None  # None: the rank had passed the boundary when it got the ticket
    row: RankRow | None = None  # None: the state cannot be used, and the fields below are empty
    sent: Stored = field(default_factory=dict)  # the part of the row that other ranks get
    sharing: Sharing | None = None  # as the rank has assumed it. None: it has other tensors since the last comparison
    common: int = 0  # a checksum of some elements of the tensors that all ranks have by that
    survey: Survey | None = None  # if a comparison is due
    division: int | None = 0  # that its copy has; see `Sharing`. None: it cannot copy before a comparison
