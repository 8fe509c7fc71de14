"""Stand-ins for Lightning's data fetcher in the first batches after a resume."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

from rdzv.compat.swallowed import suppress
from rdzv.integrations.lightning.loader import resumes_itself
from rdzv.state.values import snapshot


def can_read_again(trainer: Any, fetcher: Any) -> bool:
    """Return whether the loader is restored by a state. A step with `dataloader_iter` fetches by itself."""
    return hasattr(fetcher, "prefetch_batches") and resumes_itself(trainer.train_dataloader)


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


class CheckedFetcher:
    """Stands for Lightning's data fetcher during one batch, and is the `Source` for `fetch`."""

    def __init__(self, fetcher: Any, fetch: Callable[[CheckedFetcher], Any], arrive: Callable[[], None]) -> None:
        self._fetcher = fetcher
        self._fetch = fetch
        self.arrive = arrive
        self._numbers: list[int] = []  # of the last batch and of its loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._fetcher, name)

    def __next__(self) -> tuple[Any, ...]:
        batch = self._fetch(self)
        return batch, *self._numbers

    def take(self) -> Any:
        batch, *self._numbers = next(self._fetcher)
        return batch

    def begin_again(self) -> None:
        iter(self._fetcher)
