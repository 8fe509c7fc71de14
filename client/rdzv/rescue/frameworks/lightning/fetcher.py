"""A stand-in for Lightning's data fetcher in the first batch after a resume."""

from __future__ import annotations

import copy
from typing import Any

from rdzv.compat.swallowed import suppress
from rdzv.state.values import snapshot


def is_state_ahead(trainer: Any, fetcher: Any) -> bool:
    """Lightning reads a loader without a length one batch ahead, and the loader's state counts that batch."""
    loaders = trainer.fit_loop._combined_loader.flattened
    reads_ahead = hasattr(fetcher, "prefetch_batches") and fetcher.length is None
    return reads_ahead and all(hasattr(loader, "load_state_dict") for loader in loaders)


class PeekingFetcher:
    """Gives the replayed step a copy of another batch in the place of its first one, which the state has passed."""

    def __init__(self, fetcher: Any, states: list[Any]) -> None:
        self._fetcher = fetcher
        self._states = states

    def __getattr__(self, name: str) -> Any:
        return getattr(self._fetcher, name)

    def __next__(self) -> Any:
        batches = list(self._fetcher.batches)
        if not batches:  # that was the last batch of its epoch
            batches = list(iter(self._fetcher).batches)
            for loader, state in zip(self._fetcher.combined_loader.flattened, self._states, strict=False):
                loader.load_state_dict(snapshot(state))
            iter(self._fetcher)
        if not batches:
            raise StopIteration
        with suppress(Exception):  # a batch may have any kind of object
            return copy.deepcopy(batches[0])
        return batches[0]
