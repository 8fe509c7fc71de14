"""Give a loader's processes the data set that they were forked with, although the worker has changed it since."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

from rdzv.rescue.data.data_state import DataState, is_shared
from rdzv.state.objects import reach

_given: list[tuple[DataState, bytes]] = []  # to the processes that are starting


def _take_given() -> None:
    while _given:
        state, saved = _given.pop()
        state.put(saved)


os.register_at_fork(after_in_child=_take_given)


class Forks:
    """Knows the loaders with processes that a training has at its beginning."""

    def __init__(self) -> None:
        self._states: dict[int, DataState] = {}  # by the id of the data set

    def watch(self, loader: Any, is_foreign: Callable[[Any], bool] = lambda _: False) -> None:
        """Call this at the same place in each round. Shared memory and global variables are not forked data."""
        if loader.num_workers and id(loader.dataset) not in self._states:
            self._states[id(loader.dataset)] = DataState(
                {"dataset": loader.dataset, "collate_fn": loader.collate_fn},
                is_foreign=lambda it: is_shared(it) or type(it) is reach.Members or is_foreign(it),
            )

    def read(self, data_set: object) -> bytes | None:
        """None: it is not watched. Raises Refused."""
        state = self._states.get(id(data_set))
        return None if state is None else state.read(is_audit=True, may_be_late=True)

    def give(self, data_set: object, saved: bytes | None) -> None:
        """Let the next forks have a result of `read`, until the next call."""
        state = self._states.get(id(data_set))
        _given[:] = [] if state is None or saved is None else [(state, saved)]
