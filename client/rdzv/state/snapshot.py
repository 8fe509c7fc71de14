"""A finished step, and the state that it is made of."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Generic, Protocol, TypeVar

import torch

from rdzv.state.changes import Probe
from rdzv.state.errors import Refused

T = TypeVar("T")


def _event() -> torch.cuda.Event | None:
    return torch.cuda.current_stream().record_event() if torch.cuda.is_initialized() else None


@dataclass(frozen=True, kw_only=True)
class Snapshot(Generic[T]):
    """All small state is copied when it is made. The large state is read later, and only while the probe holds."""

    step: int
    probe: Probe
    read: Callable[[], T]  # joins the small and the large state; any thread may call it
    on_gpu: torch.cuda.Event | None = field(default_factory=_event)  # the update is complete

    def verify(self) -> None:
        """Raise Refused if the large state is no longer that of this step."""
        if not self.probe.is_unchanged():
            raise Refused("weights, their average or a large buffer have changed outside of the optimizer's step")


class Source(Protocol):
    """The state that a script has declared, in an `rdzv.State`."""

    def obstacle(self) -> str:
        """Return why no single worker can save it. Empty: one can."""

    def shared_state(self) -> dict[str, Any]:
        """Return the objects that are the same on all ranks, by name. Raises RuntimeError inside a step."""

    def rank_state(self) -> dict[str, bytes]:
        """Return a copy of all that belongs to this rank, with its random state."""

    def record(self) -> Callable[[Mapping[str, Any], Sequence[Any]], dict[str, Any]]:
        """Copy the modes and attributes of this moment. Return a function that makes a checkpoint of them, with the
        contents of `shared_state` and the `rank_state` of each rank."""
