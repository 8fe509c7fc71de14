"""The numbers inside an iterator that show how far it is, whatever its items are."""

from __future__ import annotations

import ctypes
import dis
import functools
import gc
import inspect
import itertools
import operator
from contextlib import suppress
from types import CodeType, GeneratorType
from typing import Any

from torch.utils.data import DataLoader

from rdzv.compat import loader_private
from rdzv.observer import release_locals
from rdzv.rescue.data import samplers

CLOCK = 10**9  # a greater number may be the time
DEPTH = 4  # of iterators in iterators
READABLE = (GeneratorType, itertools.count, type(iter(range(0))))  # a cursor has all their counters


def nested(iterator: Any, depth: int = DEPTH) -> list[Any]:
    """Return an iterator, and those that it reads."""
    kind = type(iterator)
    if kind.__module__ not in ("builtins", "itertools") or not depth or not hasattr(kind, "__next__"):
        return [iterator]
    frame = iterator.gi_frame if kind is GeneratorType else None  # it has the variables in Python 3.10
    parts = gc.get_referents(iterator, frame)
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
    if kind is GeneratorType and (frame := iterator.gi_frame) is not None:
        found = frame.f_locals
        counters = list(map(found.get, _assigned_in(frame.f_code)))
        release_locals(found)
        return [inspect.getgeneratorstate(iterator), *(it for it in counters if type(it) is int and it < CLOCK)]
    with suppress(OverflowError):
        if kind.__module__ in ("builtins", "itertools"):
            return [repr(iterator) if kind is itertools.count else operator.length_hint(iterator)]
    return []


def bounds_of(iterator: Any) -> tuple[int, int | None]:
    """Return the start and the stop of an `islice` that has yet to skip. Otherwise the start is 0."""

    def fields(it: object) -> list[int]:  # Python 3.14 has no `__reduce__` for it
        four = ctypes.c_ssize_t * 4
        return list(four.from_address(id(it) + type(it).__basicsize__ - ctypes.sizeof(four)))

    if type(iterator) is not itertools.islice or fields(itertools.islice((), 5, 7, 3)) != [5, 7, 3, 0]:
        return 0, None
    start, stop, step, taken = fields(iterator)
    return start if (step, taken) == (1, 0) else 0, None if stop < 0 else stop


def origin_of(iterator: Any) -> list[object]:
    """The same with the arguments of a generator, such as its first epoch or a loader without the finished samples."""
    frame = iterator.gi_frame if type(iterator) is GeneratorType else None
    parts = [] if frame is None else gc.get_referents(iterator, frame)
    lengths = [samplers.length_of(it) for it in parts if issubclass(type(it), DataLoader)]
    return [*cursor_of(iterator), *lengths, *(it for it in parts if type(it) is int and it < CLOCK)]


@functools.lru_cache(maxsize=256)
def _assigned_in(code: CodeType) -> list[str]:
    stores = (it.argval for it in dis.get_instructions(code) if it.opname.startswith(("STORE_FAST", "STORE_DEREF")))
    return sorted({it[0] if type(it) is tuple else it for it in stores})
