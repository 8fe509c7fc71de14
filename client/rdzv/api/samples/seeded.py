"""A data set whose random transforms depend only on the position of a sample in the training."""

from __future__ import annotations

import random
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch

from rdzv.api.samples.order import Order, seed_of


class SeededDataset:
    """Takes positions of the stream in place of indices."""

    def __init__(self, dataset: Any, order: Order) -> None:
        self._dataset, self._order = dataset, order

    def __len__(self) -> int:
        return self._order.samples

    def __getitem__(self, position: int) -> Any:
        return self.__getitems__([position])[0]

    def __getitems__(self, positions: Sequence[int]) -> list[Any]:
        with kept_random_state():  # without loader processes, the model draws from the same generators
            return [self._load(position) for position in positions]

    def _load(self, position: int) -> Any:
        seed = seed_of(self._order.seed, position)
        random.seed(seed)
        torch.default_generator.manual_seed(seed)
        if (numpy := sys.modules.get("numpy")) is not None:
            numpy.random.seed(seed)
        return self._dataset[self._order.index(position)]


@contextmanager
def kept_random_state() -> Iterator[None]:
    numpy = sys.modules.get("numpy")
    of_python, of_torch = random.getstate(), torch.get_rng_state()
    of_numpy = None if numpy is None else numpy.random.get_state()
    try:
        yield
    finally:
        random.setstate(of_python)
        torch.set_rng_state(of_torch)
        if numpy is not None:
            numpy.random.set_state(of_numpy)
