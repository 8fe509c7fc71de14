"""Checksums of data that has too many parts to give each one a node. They hold within one process."""

from __future__ import annotations

import pickle
import zlib
from collections.abc import Container, Iterable
from types import SimpleNamespace
from typing import Any

from torch import Tensor

from rdzv.compat import torch_private
from rdzv.compat.swallowed import suppress
from rdzv.rescue.observer import codec, memory, reach, tables
from rdzv.state import policy, tensors
from rdzv.state.policy import CALL_WORK, PICKLED_BYTES, RAW_BYTES, SLICE_WORK


class Digest:
    """Reads values with all their parts, except the `named` ones, the objects of libraries, and mapped files."""

    def __init__(self, named: Container[int] = ()) -> None:
        self._named, self.files = named, memory.MappedFiles()
        self._opaque: dict[int, object] = {}  # they live on, so no other object gets their ids
        self._seen: dict[int, object] = {}
        self._waiting: list[list[Any]] = []
        self._large: list[Any] | None = None
        self._sum = self.work = 0  # of the last reading

    def of(self, values: Iterable[Any], large: list[Any] | None = None) -> int:
        """`large` gets the arrays that are too large for a slice. Then only their addresses count."""
        self._sum, self.work, self._waiting, self._large = 0, 0, [list(values)], large
        writer = _Walker(self, pickle.HIGHEST_PROTOCOL)
        writer.fast, writer.digest = True, self  # without a memo, equal values have the same bytes
        while self._waiting:
            found = self._without_named(self._waiting.pop())
            self.work += 4 * len(found)
            with suppress(ValueError, RecursionError):  # containers that contain themselves
                writer.dump(found)
        self._seen, self._large = {}, None
        return self._sum

    def work_of_one(self, rows: Iterable[Any]) -> int:
        """Return the average work of these rows. It reads only as many as fit into a slice."""
        count = work = 0
        for row in rows:
            self.of([row])
            if (work := work + self.work) > SLICE_WORK:
                return work // (count + 1)
            count += 1
        return 1 + work // max(1, count)

    def write(self, data: Any, /) -> None:
        self._sum, self.work = zlib.crc32(data, self._sum), self.work + len(data) // PICKLED_BYTES

    def stand_in(self, value: Any) -> object:
        """Return plain data that changes with a value. NotImplemented: its own pickle does."""
        kind, self.work = type(value), self.work + CALL_WORK
        if id(value) in self._seen or id(value) in self._named or issubclass(kind, type):
            return id(value)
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
        self.work += CALL_WORK
        if isinstance(value, Tensor):
            if value.requires_grad or not (tensors.is_readable(value) and value.is_cpu) or value in self.files:
                return self._identity(value), value.requires_grad or torch_private.version(value)
            found = memory.tensor_checksum(value)
        elif (is_mapped := value in self.files) or (self._large is not None and work_in(value) > SLICE_WORK // 16):
            if self._large is not None and not is_mapped:
                self._large.append(value)
            return value.shape, value.__array_interface__["data"]
        elif value.dtype.hasobject:
            self._waiting.append(value.ravel("K").tolist())
            found = zlib.crc32(value.tobytes())
        else:
            found = memory.checksum(value.ravel("K").view("u1").data) if value.nbytes else 0
        self.work += value.nbytes // RAW_BYTES
        return tuple(value.shape), found

    def _identity(self, value: object) -> int:
        self._opaque[id(value)] = value
        return id(value)

    def _without_named(self, values: list[Any]) -> list[Any]:
        if not any(map(self._named.__contains__, map(id, values))):
            return values
        return [id(it) if id(it) in self._named else it for it in values]


def work_in(array: Any) -> int:
    """Return about the work of reading an array."""
    return int(16 * array.size if array.dtype.hasobject else array.nbytes // RAW_BYTES)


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
