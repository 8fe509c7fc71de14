"""Check the updates of unsaved steps afterwards and all at once, by the weights that they have left.

A weight that is not finite stays so. Only the retry, which checks each step, shows where that has begun.
"""

from __future__ import annotations

from collections.abc import Callable

from torch import Tensor

from rdzv.state import finite


class UncheckedUpdates:
    """The updates since the last check. Only `is_finite` waits for a GPU."""

    def __init__(self, weights: Callable[[], list[Tensor]]) -> None:
        """Make this before the first such update. A weight that is not finite by then is a mask, or is not used."""
        self._weights = weights
        found = weights()
        odd = [] if finite.are_finite(found) else [weight for weight in found if not finite.are_finite([weight])]
        self._is_mask = {weight.data_ptr(): finite.are_finite([weight], may_mask=True) for weight in odd}

    def is_finite(self) -> bool:
        weights = self._weights()
        if not self._is_mask:
            return finite.are_finite(weights)
        masks = [weight for weight in weights if self._is_mask.get(weight.data_ptr())]
        others = [weight for weight in weights if weight.data_ptr() not in self._is_mask]
        return finite.are_finite(others) and finite.are_finite(masks, may_mask=True)
