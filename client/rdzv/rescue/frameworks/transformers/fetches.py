"""Let the loader of a Trainer go on in the middle of an epoch: with its order, and the random state of its reads."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from rdzv.integrations.transformers.batch import skip_in_epoch
from rdzv.state import generators


class _RestOfEpoch:
    """Stands for Accelerate's sampler that skips batches. That hides the original one, which then misses its epoch."""

    def __init__(self, skipping: Any) -> None:
        self._skipping, self.skip_batches = skipping, skipping.skip_batches

    def __iter__(self) -> Iterator[Any]:
        return iter(self._skipping)

    def __len__(self) -> int:
        return len(self._skipping)

    def __getattr__(self, name: str) -> Any:
        return getattr(getattr(vars(self).get("_skipping"), "batch_sampler", None), name)


def skip_first_batches(stock: Callable[..., Any], whole: Any, *more: Any, **named: Any) -> Any:
    """Stands for Accelerate's function."""
    place = vars(getattr(loader := skip_in_epoch(stock, whole, *more, **named), "base_dataloader", loader))
    if hasattr(place.get("batch_sampler"), "skip_batches"):
        place["batch_sampler"] = _RestOfEpoch(place["batch_sampler"])
    return loader


class Fetches:
    """Accelerate reads one batch ahead. If that draws random numbers in this process, as masking does, the replayed
    step must read the first batch of the next step with the random state that the original one had."""

    def __init__(self) -> None:
        self.before_last: generators.States | None = None  # before the batch that was read last
        self.resumed: generators.States | None = None  # the same in the rescue
        self._before_next: generators.States | None = None
        self._left: int | None = None  # batches of this step that are still to be read
        self._batches: object = None  # the iterator of the last step, which has read one in advance
        self._is_new = False
        self.is_in_gap = False  # the present step is not saved

    def fetch(self, stock: Callable[..., Any], batches: Iterator[Any], count: int, *more: Any, **named: Any) -> Any:
        """Stands for `Trainer.get_batch_samples`."""
        self._is_new, self._batches = batches is not self._batches, batches
        if self.is_in_gap:
            return stock(batches, count, *more, **named)
        self._before_next, self._left = generators.read(), count
        try:
            return stock(batches, count, *more, **named)
        finally:
            self.resumed = self._left = None

    def note(self) -> None:
        """Call this after each batch of the training's data set."""
        if self._left is None:  # an evaluation
            return
        self.before_last, self._left = self._before_next, self._left - 1
        if self._left == 0 and self.resumed is not None:
            generators.put(self.resumed)
        if self._left == 1 or (self._left == 0 and self._is_new):  # the last one may follow
            self._before_next = generators.read()
