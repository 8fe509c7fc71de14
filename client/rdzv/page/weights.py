"""Notice that the weights have become NaN, from a small sample of this worker's own shards.

One update spreads NaN to nearly all weights, so a sample is enough. There is no collective.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable
from typing import Any

from rdzv.page.layout import Word
from rdzv.page.transfers import Transfers

TENSORS_MAX = 8  # of one optimizer
VALUES_MAX = 4096  # of one tensor


class Watch:
    """Writes the word HAS_NAN. No method may be called during a capture."""

    def __init__(self, words: memoryview[int]) -> None:
        self._words = words
        self.results = Transfers()

    def look(self, optimizer: Any) -> None:
        """Look at the weights of an optimizer that has just made an update."""
        if not self._words[Word.HAS_NAN]:
            self._request(optimizer, self._note)

    def warm_up(self, optimizer: Any) -> None:
        """Make a look at an optimizer's first update, and ignore its result.

        The first launch of a kernel waits for all work on the GPU, as it does for the optimizer's own kernels at that
        update. The weights may not be initialised yet, because torch's checkpoints make an update before they load.
        """
        self._request(optimizer, _ignore)

    def _request(self, optimizer: Any, on_result: Callable[[int], None]) -> None:
        with contextlib.suppress(Exception):  # an optimizer may keep anything, and must not fail because of us
            weights = [weight for group in optimizer.param_groups for weight in group["params"] if weight.requires_grad]
            for weight in weights[:: -(len(weights) // TENSORS_MAX + 1)]:
                if (sample := _sample(weight)) is not None:
                    self.results.request(sample.isnan().any(), on_result)

    def _note(self, has_nan: int) -> None:
        self._words[Word.HAS_NAN] |= has_nan


def _ignore(_has_nan: int) -> None:
    pass


def _sample(weight: Any) -> Any:
    """Return a view of the first local values. None: there are none, or it is not safe to read them."""
    values = weight.detach()
    if hasattr(values, "to_local"):
        values = values.to_local()
    is_plain = type(values) is sys.modules["torch"].Tensor and values.device.type in ("cpu", "cuda")
    if not is_plain or values.is_sparse or not values.untyped_storage().nbytes():  # FSDP frees storages
        return None
    while values.numel() > VALUES_MAX:
        values = values[0] if values.dim() > 1 else values[:VALUES_MAX]
    return values
