"""Give a loader's processes the data set that they were started with, although the worker has changed it since."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from rdzv.rescue.observer import DataState, LeftOut, Members
from rdzv.rescue.worker.budget import meter


class Forks:
    """Keeps the state of each data set at the moment when its loader's processes were forked."""

    def __init__(self) -> None:
        self._states: dict[int, DataState] = {}  # by the id of the data set
        self._present: list[tuple[DataState, bytes]] = []  # while processes start with an earlier state

    @meter.metered
    def watch(self, loader: Any, is_foreign: Callable[[Any], bool] = lambda _: False) -> None:
        """Call this at the same place in each round. Shared memory and whole modules are left out."""
        if loader.num_workers and id(loader.dataset) not in self._states:
            self._states[id(loader.dataset)] = DataState(
                {"dataset": loader.dataset, "collate_fn": loader.collate_fn},
                is_foreign=lambda it: type(it) is Members or is_foreign(it),
                is_for_forks=True,
            )

    @meter.metered
    def read(self, data_set: object) -> bytes | None:
        """None: it is not watched."""
        state = self._states.get(id(data_set))
        return None if state is None else state.read(is_audit=True, may_be_late=True)

    @meter.metered
    def lend(self, data_set: object, saved: bytes | None) -> None:
        """Give the data a result of `read` until `take_back`."""
        if saved is None or (state := self._states.get(id(data_set))) is None:
            return
        if (present := state.read_whole()) != saved:
            self._present.append((state, present))
            state.put(saved)

    def left_out(self) -> dict[str, LeftOut]:
        return {name: it for state in self._states.values() for name, it in state.left_out.items() if it.has_changed}

    @meter.metered
    def take_back(self) -> None:
        while self._present:
            state, present = self._present.pop()
            state.put(present)
