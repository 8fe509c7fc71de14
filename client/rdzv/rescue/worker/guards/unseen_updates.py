"""Notice updates that call no hook of an optimizer, such as the replays of a CUDA graph."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any

from torch.nn import Module

from rdzv.rescue.worker import launcher_link
from rdzv.state import modules

CAPTURED = "its optimizer steps inside a CUDA graph, whose replays call no hook. Call optimizer.step() after the replay"
UNSEEN = (
    "the weights change without the step of a torch optimizer, so --rescue saves none of these steps. "
    "Make each update with optimizer.step()"
)
FIRST_LOOK = 4  # iterations in a row without an update
READINGS = 3  # that must all differ. One change may be a swap of the weights for an evaluation

_captured: weakref.WeakSet[Any] = weakref.WeakSet()


def note_captured(optimizer: Any) -> None:
    """Record that a CUDA graph has captured the step of this optimizer, maybe before any training has begun."""
    _captured.add(optimizer)


def is_captured(model: Module | None) -> bool:
    """Return whether a CUDA graph updates this model. None stands for any model."""
    if not _captured or model is None:
        return bool(_captured)
    updated = set(map(id, modules.optimized(list(_captured))))
    return not updated.isdisjoint(map(id, model.parameters()))


class IdleIterations:
    """Prints a line if a loop's weights keep changing in iterations without a known update.

    A look at the weights waits for the GPU. Each one doubles the iterations before the next, so a loop that accumulates
    gradients gets only a few in its first step.
    """

    def __init__(self, fingerprint: Callable[[], str]) -> None:
        self._fingerprint = fingerprint
        self.count = 0  # since the last update
        self._next_look = FIRST_LOOK
        self._seen: set[str] = set()

    def note_update(self) -> None:
        self.count = 0
        self._seen.clear()

    def note_iteration(self) -> None:
        self.count += 1
        if self.count < self._next_look:
            return
        self._next_look *= 2
        self._seen.add(self._fingerprint())
        if len(self._seen) >= READINGS:
            launcher_link.say_once(UNSEEN)
