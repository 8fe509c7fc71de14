"""Notice that the processes of a DataLoader draw random numbers. A loader that resumes starts new processes, whose
generators begin again."""

from __future__ import annotations

import random
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch.utils.data import DataLoader, get_worker_info

from rdzv.api.samples.seeded import kept_random_state


class LoaderDraws:
    """Watches the processes of one loader."""

    def __init__(self) -> None:
        self._flag: torch.Tensor | None = None  # in memory that they share with this process

    @property
    def were_seen(self) -> bool:
        return self._flag is not None and bool(self._flag)

    @contextmanager
    def watch(self, loader: Any) -> Iterator[None]:
        """Watch the processes that the loader starts in this block."""
        if not isinstance(loader, DataLoader) or not loader.num_workers:
            yield
            return
        if self._flag is None:
            self._flag = torch.zeros((), dtype=torch.bool, device="cpu").share_memory_()
        collate = loader.collate_fn
        loader.collate_fn = _Collate(collate, self._flag)
        try:
            yield
        finally:
            loader.collate_fn = collate


class _Collate:
    """Stands for `collate_fn`, which a loader process calls after it has read the samples of a batch."""

    def __init__(self, collate: Callable[[Any], Any], flag: torch.Tensor) -> None:
        self._collate, self._flag = collate, flag
        self._batches = 0
        self._first: dict[str, object] = {}

    def __call__(self, samples: Any) -> Any:
        batch = self._collate(samples)
        self._batches += 1
        if self._batches == 1:
            self._first = _states()
        elif self._batches.bit_count() == 1 and not self._flag and (worker := get_worker_info()) is not None:
            states = _states()
            drawn = [name for name, first in self._first.items() if states[name] != first]
            self._flag |= not all(_saves(worker.dataset, name) for name in drawn)
        return batch


def _states() -> dict[str, object]:
    states: dict[str, object] = {"random": random.getstate(), "torch": torch.get_rng_state().tolist()}
    if (numpy := sys.modules.get("numpy.random")) is not None:
        states["numpy.random"] = _comparable(numpy.get_state(legacy=False))
    return states


def _saves(dataset: Any, library: str) -> bool:
    """Return whether the `state_dict()` of a data set has the state of this library's default generator."""
    if not hasattr(dataset, "state_dict"):
        return False
    before = _comparable(dataset.state_dict())
    with kept_random_state():
        torch.rand(1, device="cpu") if library == "torch" else sys.modules[library].random()
        return before != _comparable(dataset.state_dict())


def _comparable(content: Any) -> object:
    if isinstance(content, dict | list | tuple):
        return list(map(_comparable, content.values() if isinstance(content, dict) else content))
    if hasattr(content, "tolist"):
        return content.tolist()
    return content if isinstance(content, int | float | str | bytes) else None
