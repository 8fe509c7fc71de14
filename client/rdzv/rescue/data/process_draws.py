"""Carry the random state of a DataLoader's processes, so that a restart augments each sample as before.

The processes take turns, so batch n begins with the state after batch n - `num_workers`. That state travels with the
batches and the indexes, and is taken off when they are unpickled. Neither the loader nor the script sees it.
"""

from __future__ import annotations

import itertools
import weakref
from collections.abc import Callable, Mapping
from typing import Any

from torch.utils.data import IterableDataset

from rdzv.state import exchange, generators
from rdzv.state.generators import States

PROCESSES_MAX = 512  # of a job: all ranks get 10 kB of each one in each step

_open: weakref.WeakValueDictionary[int, ProcessDraws] = weakref.WeakValueDictionary()
_tokens = itertools.count()


class ProcessDraws:
    """Of one iteration. `saved`: a result of `before`. `skipped`: the batches that its processes do not load."""

    def __init__(self, loader: Any, saved: Mapping[int, States], skipped: range) -> None:
        self._loader, self._saved, self._skipped, self._after = loader, saved, skipped, dict(saved)

    def begin(self, begin: Callable[[], Any]) -> Any:
        """Return the iterator that `begin` makes."""
        loader = self._loader
        is_followed = 0 < loader.num_workers * exchange.size() <= PROCESSES_MAX and not loader.persistent_workers
        if not is_followed or isinstance(loader.dataset, IterableDataset):
            return begin()
        _open[token := next(_tokens)] = self
        sender = _Sender(token, loader.num_workers, loader.worker_init_fn, loader.collate_fn)
        vars(loader).update(worker_init_fn=sender.start, collate_fn=sender)
        try:
            return begin()
        finally:
            vars(loader).update(worker_init_fn=sender.init, collate_fn=sender.collate)

    def before(self, batch: int) -> dict[int, States]:
        """Return the states with which the processes go on from this batch. Empty: they draw nothing."""
        return {at: it for at in range(batch - self._loader.num_workers, batch) if (it := self._after.get(at))}

    def with_state(self, batch: int, indexes: object) -> object:
        """Return what a process gets in the place of a batch's indexes."""
        state = self._saved.get(batch - self._loader.num_workers)
        return indexes if state is None else _OnArrival(_put, state, indexes)

    def note(self, loaded: int, state: States) -> None:
        batch = loaded + len(self._skipped) * (loaded >= self._skipped.start)
        self._after[batch] = state
        self._after.pop(batch - self._loader.num_workers * (self._loader.prefetch_factor + 3), None)


class _OnArrival:
    """The process that unpickles this gets the result of a call."""

    def __init__(self, function: Callable[..., object], *arguments: object) -> None:
        self._call = function, arguments

    def __reduce__(self) -> tuple[Any, ...]:
        return self._call


class _Sender:
    """Stands for the two functions that a loader calls in each of its processes."""

    def __init__(
        self, token: int, turns: int, init: Callable[[int], object] | None, collate: Callable[..., Any]
    ) -> None:
        self._token, self._turns, self.init, self.collate = token, turns, init, collate

    def start(self, number: int) -> None:
        if self.init is not None:
            self.init(number)
        self._first, self._loaded = generators.of_host(), itertools.count(number, self._turns)

    def __call__(self, samples: object) -> object:
        batch, state, loaded = self.collate(samples), generators.of_host(), next(self._loaded)
        return _OnArrival(_note, self._token, loaded, state, batch) if generators.differ(self._first, state) else batch


def _note(token: int, loaded: int, state: States, batch: object) -> object:
    if (draws := _open.get(token)) is not None:
        draws.note(loaded, state)
    return batch


def _put(state: States, indexes: object) -> object:
    generators.put(state)
    return indexes
