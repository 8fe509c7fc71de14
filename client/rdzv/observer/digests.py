"""Checksums of data that has too many parts to give each one a node. They hold within one process."""

from __future__ import annotations

import pickle
import zlib
from collections.abc import Container, Iterable
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

from torch import Tensor

from rdzv.observer import codec, policy, reach, tables
from rdzv.observer.policy import CALL_WORK, CELLS, PICKLED_BYTES, RAW_BYTES
from rdzv.state import tensors, torch_private


class Digest:
    """Reads values with all their parts, except the `named` ones, and except the objects of libraries."""

    def __init__(self, named: Container[int], *, reads_all_cells: bool = False) -> None:
        self._named, self._reads_all_cells = named, reads_all_cells
        self._opaque: dict[int, object] = {}  # of the first reading. They live on, so no other object gets their ids
        self._is_first = True
        self._seen: dict[int, object] = {}
        self._waiting: list[list[Any]] = []
        self._sum = self.work = 0  # of the last reading

    def of(self, values: Iterable[Any]) -> int:
        self._sum, self.work, self._waiting = 0, 0, [list(values)]
        writer = _Walker(self, pickle.HIGHEST_PROTOCOL)
        writer.fast, writer.digest = True, self  # without a memo, equal values have the same bytes
        while self._waiting:
            found = self._without_named(self._waiting.pop())
            self.work += 4 * len(found)
            with suppress(ValueError, RecursionError):  # containers that contain themselves
                writer.dump(found)
        self._seen, self._is_first = {}, False
        return self._sum

    def write(self, data: Any, /) -> None:
        self._sum, self.work = zlib.crc32(data, self._sum), self.work + len(data) // PICKLED_BYTES

    def stand_in(self, value: Any) -> object:
        """Return plain data that changes with a value. NotImplemented: its own pickle does."""
        kind, self.work = type(value), self.work + CALL_WORK
        if id(value) in self._opaque or id(value) in self._seen or issubclass(kind, type):
            return id(value)
        if self._is_first and id(value) in self._named:
            return self._identity(value)
        if issubclass(kind, Tensor) or kind.__name__ == "ndarray":
            return self._elements(value)
        if (package := kind.__module__.partition(".")[0]) == "pyarrow":  # it never changes
            return self._identity(value)
        if (package in ("numpy", "pandas") and kind.__name__ != "memmap") or kind in codec.VALUES.values():
            return tables.memory_of(value) or NotImplemented
        if (members := _members_of(value)) is None:
            return None if callable(value) else kind.__name__
        self._seen[id(value)] = value
        self._waiting.append([*members, *members.values()] if isinstance(members, dict) else list(members))
        return kind.__name__

    def _elements(self, value: Any) -> object:
        if isinstance(value, Tensor):
            if value.requires_grad or not (tensors.is_readable(value) and value.is_cpu):
                return self._identity(value), value.requires_grad or torch_private.version(value)
            block: Any = tensors.bytes_of(value)
        elif value.dtype.hasobject:
            cells = value.flat[:: 1 if self._reads_all_cells else 1 + value.size // CELLS].tolist()
            self._waiting.append(cells)
            block = value.tobytes()
        else:
            block = value.ravel("K").view("u1") if value.nbytes else b""
        self.work += CALL_WORK + len(block) // RAW_BYTES
        return tuple(value.shape), zlib.crc32(block)

    def _identity(self, value: object) -> int:
        if self._is_first:
            self._opaque[id(value)] = value
        return id(value)

    def _without_named(self, values: list[Any]) -> list[Any]:
        known = self._named if self._is_first else self._opaque
        if not any(map(known.__contains__, map(id, values))):
            return values
        return [self._identity(it) if id(it) in known else it for it in values]


class _Walker(pickle.Pickler):
    """It goes through plain containers in C. Nothing loads its bytes."""

    digest: Digest

    def reducer_override(self, obj: Any) -> Any:
        found = NotImplemented if obj is tuple else self.digest.stand_in(obj)
        return found if found is NotImplemented else (tuple, (found,))


def is_of_script(value: object) -> bool:
    module = type(value).__module__
    return type(value) is SimpleNamespace or (module != "builtins" and not policy.is_library(module))


def _members_of(value: Any) -> Any:
    """Return a container, or the attributes of a record or of an object of the script. None: this is neither."""
    is_open = issubclass(type(value), reach.CONTAINERS) or is_of_script(value)
    if not is_open or (members := reach.members_of(value)) is None:
        return None
    place, counts = members
    return place if counts is None else {name: it for name, it in place.items() if counts(name, it)}
