"""Read and set the state of a DataLoader's process: its default generators, and the changes of its data set.

The first load of a process is its *set-up*, which may open files or make generators. No state describes that. The
next round makes the same load again, and then gets all that has changed since.
States travel with the indexes and the batches, and are taken off when these are unpickled. So neither the loader nor
the script sees them.
"""

from __future__ import annotations

import functools
import itertools
import json
import mmap
import os
import resource
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from typing import Any

from rdzv.compat.loader_private import Load, around_ends, around_loads
from rdzv.compat.swallowed import suppress
from rdzv.rescue.observer import DataState, Uncarried, allowance, attached, detached, unpacked
from rdzv.rescue.worker.budget import meter
from rdzv.rescue.worker.data.first_shuffle import FirstShuffle
from rdzv.state import generators, policy, tensors, values
from rdzv.state.generators import States

# Among the states of generators: the indexes of the set-up, a result of `DataState.read`, and what that lacks.
SETUP, CHANGES, LEFT_OUT = "setup", "changes", "left out"
_SHUFFLES = "shuffles"  # the key of the indexes of a set-up whose shuffle counts as a change


@dataclass
class ProcessState:
    """A process after a batch. It has only the generators that were used. None: that batch has not arrived."""

    states: States | None = None
    holder: int | None = None  # the id of the processes that have it
    token: int = field(default_factory=itertools.count().__next__)


_awaited: weakref.WeakValueDictionary[int, ProcessState] = weakref.WeakValueDictionary()


def order(indexes: object, after: ProcessState | None, given: States) -> object:
    """Return what to send in the place of indexes. The process takes the `given` states. Its batch fills `after`."""
    if after is not None:
        _awaited[after.token] = after
    return _OnArrival(_begin, None if after is None else after.token, given, indexes)


class _OnArrival:
    """The process that unpickles this gets the result of a call."""

    def __init__(self, function: Callable[..., object], *arguments: object) -> None:
        self._call = function, arguments

    def __reduce__(self) -> tuple[Any, ...]:
        return self._call


def _note(token: int | None, states: States, batch: object, spent: tuple[float, int] = (0, 0)) -> object:
    meter.present.note_loader(*spent)
    if token is not None and (awaited := _awaited.get(token)) is not None:
        awaited.states = states
    return batch


def _begin(token: int | None, states: States, indexes: object) -> object:
    _this_process(os.getpid()).order = token, states
    return indexes


@functools.cache
def _this_process(_id: int) -> _Process:
    return _Process()


class _Process:
    """Stands for the loads of a loader's process."""

    def __init__(self) -> None:
        self.order: tuple[int | None, States] | None = None  # the arguments of `_begin` for the next batch
        self._first, self._setup = generators.of_host(), States()
        self._data: DataState | None = None
        self._spent = 0.0, 0  # CPU seconds and bytes
        self._ends: deque[tuple[int | None, States]] = deque()  # of a stream, until another thread sends them
        around_loads(self._load)
        around_ends(lambda end: (_note, (*self._ends.popleft(), _OnArrival(end[0], *end[1]))) if self._ends else end)

    def _load(self, load: Load, indexes: object) -> object:
        if self.order is None:  # the training has ended, or the data set has a loader inside
            return load(indexes)
        (token, given), self.order = self.order, None
        shuffle = FirstShuffle(load.data, load.collator) if self._data is None else None
        if shuffle is not None and SETUP in given:
            self._repeat_setup(load, given[SETUP], shuffle)
        elif shuffle is not None and load.is_stream:  # it goes on only where it begins again
            self._watch(load, None)
        self._put(load, given)
        try:
            batch = load(indexes) if self._data is None else self._data.load(load, indexes)
        except StopIteration:
            self._ends.append((token, self._read()))
            raise
        _share(batch)
        if self._data is None and shuffle is not None:
            with shuffle.undone() as has_shuffled:
                self._watch(load, _packed({_SHUFFLES: indexes} if has_shuffled else indexes))
        return _OnArrival(_note, token, self._read(), batch, self._spent)

    def _repeat_setup(self, load: Load, setup: bytes, shuffle: FirstShuffle) -> None:
        has_shuffled = False
        with suppress(Exception):  # these samples may be gone
            indexes = attached(unpacked(setup))
            has_shuffled = type(indexes) is dict and _SHUFFLES in indexes
            load(indexes[_SHUFFLES] if has_shuffled else indexes)
        with shuffle.undone() if has_shuffled else nullcontext():
            self._watch(load, setup)

    def _watch(self, load: Load, setup: bytes | None) -> None:
        self._setup = {} if setup is None else {SETUP: setup}
        with self._within(policy.PROCESS_S):
            self._data = DataState({"dataset": load.data, "collate_fn": load.collator}, is_process=True)

    @contextmanager
    def _within(self, seconds: float) -> Iterator[None]:
        """Each page that the process copies from the worker, or takes for itself, is a fault."""
        began, faults = time.thread_time(), resource.getrusage(resource.RUSAGE_THREAD).ru_minflt
        with allowance.within(seconds):
            yield
        size = (resource.getrusage(resource.RUSAGE_THREAD).ru_minflt - faults) * mmap.PAGESIZE
        self._spent = self._spent[0] + time.thread_time() - began, self._spent[1] + size

    def _put(self, load: Load, given: States) -> None:
        if CHANGES in given and self._data is not None:
            self._data.put(given[CHANGES])
        generators.put(given)
        if CHANGES in given and load.is_stream:
            load.begin_again()

    def _read(self) -> States:
        found = self._setup | {name: it for name, it in generators.of_host().items() if self._first.get(name) != it}
        if (data := self._data) is None:
            return found
        # Later loads only sweep large data, because each epoch may start new processes.
        with self._within(policy.PROCESS_S * (data.loads == 1)):
            found[CHANGES] = data.read(is_audit=data.loads == 1)
        return found | {LEFT_OUT: json.dumps(data.left_out).encode()} if data.left_out else found


def _share(batch: object) -> None:
    """A batch may have the data set's own tensors. The thread that sends it would move them while they are compared."""
    with suppress(Exception):  # that thread reports it
        for it in filter(tensors.is_plain, tensors.leaves(batch)):
            it.share_memory_()


def _packed(indexes: object) -> bytes | None:
    with suppress(Uncarried):
        return values.encode(detached(indexes))
    return None
