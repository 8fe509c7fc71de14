"""The numbers inside an iterator that show how far it is, whatever its items are."""

from __future__ import annotations

import inspect
import itertools
import operator
from types import GeneratorType
from typing import Any

from torch.utils.data import DataLoader

from rdzv.compat import bytecode, frames, heap, loader_private
from rdzv.compat.swallowed import suppress
from rdzv.rescue.worker.data import samplers

CLOCK = 10**9  # a greater number may be the time
DEPTH = 4  # of iterators in iterators
READABLE = (GeneratorType, itertools.count, type(iter(range(0))))  # a cursor has all their counters


def nested(iterator: Any, depth: int = DEPTH) -> list[Any]:
    """Return an iterator, and those that it reads."""
    kind = type(iterator)
    if kind.__module__ not in ("builtins", "itertools") or not depth or not hasattr(kind, "__next__"):
        return [iterator]
    frame = frames.of_generator(iterator) if kind is GeneratorType else None  # it has the variables in Python 3.10
    parts = heap.referents(iterator, frame)
    if kind in (map, zip):
        parts = [it for part in parts if type(part) is tuple for it in part]
    return [iterator, *(it for part in parts if hasattr(type(part), "__next__") for it in nested(part, depth - 1))]


def cursor_of(iterator: Any) -> list[object]:
    """Return its counters and the items that its sequences have left. A later start of a range changes neither."""
    return [it for part in nested(iterator) for it in _numbers_of(part)]


def _numbers_of(iterator: Any) -> list[object]:
    kind = type(iterator)
    if kind.__module__ == "torch.utils.data.dataloader":
        return [loader_private.yielded(iterator)]
    if kind is itertools.islice:
        return [bounds_of(iterator)[0]]
    if kind is GeneratorType and (frame := frames.of_generator(iterator)) is not None:
        found = frames.locals_of(frame)
        counters = list(map(found.get, bytecode.variables_assigned_in(frames.position_of(frame)[0])))
        frames.release_locals(found)
        return [inspect.getgeneratorstate(iterator), *(it for it in counters if type(it) is int and it < CLOCK)]
    with suppress(OverflowError):
        if kind.__module__ in ("builtins", "itertools"):
            return [repr(iterator) if kind is itertools.count else operator.length_hint(iterator)]
    return []


def bounds_of(iterator: Any) -> tuple[int, int | None]:
    """Return the start and the stop of an `islice` that has yet to skip. Otherwise the start is 0."""
    if (fields := heap.slice_of(iterator)) is None:
        return 0, None
    start, stop, step, taken = fields
    return start if (step, taken) == (1, 0) else 0, None if stop < 0 else stop


def stops_of(iterator: Any) -> list[int | None]:
    """Return the stop of each `islice` in an iterator."""
    return [bounds_of(part)[1] for part in nested(iterator) if type(part) is itertools.islice]


def origin_of(iterator: Any) -> list[object]:
    """The same with the arguments of a generator, such as its first epoch or a loader without the finished samples."""
    frame = frames.of_generator(iterator) if type(iterator) is GeneratorType else None
    parts = [] if frame is None else heap.referents(iterator, frame)
    lengths = [samplers.length_of(it) for it in parts if issubclass(type(it), DataLoader)]
    return [*cursor_of(iterator), *lengths, *(it for it in parts if type(it) is int and it < CLOCK)]
