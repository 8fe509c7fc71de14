"""The objects of this process as CPython keeps them: the garbage collector, reference counts and C structures."""

from __future__ import annotations

import ctypes
import gc
import itertools
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

collect, referents, referrers = gc.collect, gc.get_referents, gc.get_referrers


def instances_of(kind: type) -> Iterator[Any]:
    """Return all objects of a class. This reads the whole heap, and runs no code of a proxy."""
    return (it for it in gc.get_objects() if issubclass(type(it), kind))


def instances_where(is_wanted: Callable[[type], bool]) -> list[Any]:
    """The same for all classes that a function accepts."""
    found = gc.get_objects()
    kinds = list(map(type, found))
    distinct = dict(zip(map(id, kinds), kinds, strict=True))  # a metaclass may have no hash
    wanted = {key for key, kind in distinct.items() if is_wanted(kind)}
    return list(itertools.compress(found, map(wanted.__contains__, map(id, kinds))))


@contextmanager
def without_collections() -> Iterator[None]:
    """Pause the garbage collector. Each full collection in a block that makes many objects reads the whole heap."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


def is_held_outside(items: list[Any], at: int) -> bool:
    """Return whether something other than this list refers to one of its items."""
    return _references(items, at) > _OF_LIST


def _references(items: list[Any], at: int) -> int:
    return sys.getrefcount(items[at])


_OF_LIST = _references([object()], 0)


def keep_for_ever(value: object) -> None:
    """Let no destructor of an object run, not even while the interpreter ends."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(value))


def has_dict(kind: type) -> bool:
    """Return whether the objects of a class have a `__dict__`."""
    return bool(kind.__dictoffset__)


def slice_of(iterator: object) -> list[int] | None:
    """Return the next index, the stop (-1: none), the step and the taken items of an `islice`. None: this is something
    else, or this Python has another structure. Python 3.14 has no `__reduce__` for it."""

    def fields(it: object) -> list[int]:
        four = ctypes.c_ssize_t * 4
        return list(four.from_address(id(it) + type(it).__basicsize__ - ctypes.sizeof(four)))

    is_known = type(iterator) is itertools.islice and fields(itertools.islice((), 5, 7, 3)) == [5, 7, 3, 0]
    return fields(iterator) if is_known else None


def youngest_first(kinds: frozenset[type]) -> Iterator[list[Any]]:
    """Yield the objects with exactly these classes, for each generation. Only the last one is costly."""
    wanted = set(map(id, kinds))  # a metaclass may forbid a hash
    for generation in range(3):
        objects = gc.get_objects(generation)
        yield list(itertools.compress(objects, map(wanted.__contains__, map(id, map(type, objects)))))
