"""Check the updates of unsaved steps afterwards and all at once, by the weights that they have left.

A weight that is not finite stays so. The sums of rdzv.rescue.guards.own_gradients then show where that has begun.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor

from rdzv.state import finite

JOINED = 256  # sums, which then become one tensor. Each single one takes a block of a GPU's memory


class FirstFault(NamedTuple):
    """The first step that may have had bad gradients, as far as one rank can know."""

    step: int
    is_own: bool  # this rank's own gradients were not finite in that step, and in all since


class UncheckedUpdates:
    """The updates since the last check. Only `is_finite` and `first_fault` wait for a GPU."""

    def __init__(self, weights: Callable[[], list[Tensor]]) -> None:
        """Make this before the first such update. A weight that is not finite by then is a mask, or is not used."""
        self._weights = weights
        found = weights()
        odd = [] if finite.are_finite(found) else [weight for weight in found if not finite.are_finite([weight])]
        self._is_mask = {weight.data_ptr(): finite.are_finite([weight], may_mask=True) for weight in odd}
        self.clear()

    def clear(self) -> None:
        self._last = 0
        self._steps: list[int] = []  # of each sum
        self._sums: list[Tensor] = []
        self._joined: list[Tensor] = []

    def add(self, step: int, own_sums: list[Tensor]) -> None:
        """Note an update, with the sums of this rank's own gradients in its step."""
        self._last = step
        self._steps += [step] * len(own_sums)
        self._sums += own_sums
        if len(self._sums) >= JOINED:
            self._joined.append(torch.stack(self._sums))
            self._sums = []

    def is_finite(self) -> bool:
        weights = self._weights()
        if not self._is_mask:
            return finite.are_finite(weights)
        masks = [weight for weight in weights if self._is_mask.get(weight.data_ptr())]
        others = [weight for weight in weights if weight.data_ptr() not in self._is_mask]
        return finite.are_finite(others) and finite.are_finite(masks, may_mask=True)

    def first_fault(self) -> FirstFault:
        """Return where the weights were spoiled. Bad gradients that good ones follow were repaired by the script."""
        are_finite = [flag for sums in (*self._joined, *self._sums) for flag in sums.isfinite().reshape(-1).tolist()]
        bad_steps = {step for step, is_finite in zip(self._steps, are_finite, strict=False) if not is_finite}
        last_good = max(set(self._steps) - bad_steps, default=0)
        first = min((step for step in bad_steps if step > last_good), default=None)
        return FirstFault(self._last, is_own=False) if first is None else FirstFault(first, is_own=True)
