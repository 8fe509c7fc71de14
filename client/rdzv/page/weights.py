"""Notice that the weights have become NaN, from a small sample of this worker's own shards.

One update spreads NaN to nearly all weights, so a sample is enough. There is no collective. The result of a GPU is
copied in the background, and read at the next look.
"""

from __future__ import annotations

import contextlib
import sys
from typing import Any

from rdzv.page import optimizers
from rdzv.page.layout import Word

TENSORS_MAX = 8  # of one optimizer
VALUES_MAX = 4096  # of one tensor


class Watch:
    """Writes the word HAS_NAN."""

    def __init__(self, words: memoryview[int]) -> None:
        self._words = words
        self._copies: list[tuple[Any, Any]] = []  # each result on its way from a GPU, with the event after its copy

    def look(self, optimizer: Any) -> None:
        """Look at the weights of an optimizer that has just made an update."""
        if self._words[Word.HAS_NAN] or optimizers.is_captured():
            return
        with contextlib.suppress(Exception):  # an optimizer may keep anything, and must not fail because of us
            while self._copies and self._copies[0][1].query():
                self._words[Word.HAS_NAN] |= bool(self._copies.pop(0)[0])
            weights = [weight for group in optimizer.param_groups for weight in group["params"] if weight.requires_grad]
            for weight in weights[:: -(len(weights) // TENSORS_MAX + 1)]:
                if (sample := _sample(weight)) is not None:
                    self._check(sample)

    def _check(self, sample: Any) -> None:
        found = sample.isnan().any()
        if sample.is_cuda:
            cuda = sys.modules["torch.cuda"]
            copy = found.to("cpu", non_blocking=True)
            self._copies.append((copy, cuda.current_stream(sample.device).record_event()))
        elif found:
            self._words[Word.HAS_NAN] = 1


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
