"""The files that the script keeps open for writing.

The descriptors show whether there is a new one. Only then is the heap searched for its objects.
"""

from __future__ import annotations

import fcntl
import io
import os
import stat
import weakref
from collections.abc import Container, Iterator
from itertools import islice
from typing import Any, NamedTuple

from rdzv.compat import heap, library_private
from rdzv.compat.swallowed import suppress
from rdzv.rescue.storage.places.folder import HIDDEN

YOUNG_GENERATIONS = 2
_BUFFERS = (io.BufferedWriter, io.BufferedRandom)
_KINDS = frozenset({io.TextIOWrapper, *_BUFFERS})


class _Descriptor(NamedTuple):
    number: int
    path: str
    appends: bool


class OpenFiles:
    """It keeps no file open. All calls belong to the training thread."""

    def __init__(self) -> None:
        self._files: weakref.WeakValueDictionary[_Descriptor, Any] = weakref.WeakValueDictionary()
        self._without_object: set[_Descriptor] = set()  # such as the files of compiled libraries
        self._missed: set[_Descriptor] = set()  # by the last search, among the young objects
        self._count = 0

    def has_lost_one(self) -> bool:
        """Return whether a file was closed since the last search. The script may have opened it again."""
        return bool(self._count) and sum(map(_is_open, self._files.values())) < self._count

    def search(self, *, is_audit: bool) -> None:
        """Find the files that were opened since the last call.

        Between audits, the whole heap is read only for a file in append mode that stays open. Threads of loggers and
        checkpoints open many others.
        """
        present = set(_written_descriptors())
        self._without_object &= present
        for descriptor, file in list(self._files.items()):
            if not _is_open(file):
                del self._files[descriptor]
        new = present - self._without_object - set(self._files)
        if new:
            flushed = set(map(_number_of, library_private.logging_streams()))
            is_whole = is_audit or any(found.appends for found in new & self._missed)
            self._find_objects({found.number: found for found in new if found.number not in flushed}, is_whole=is_whole)
            if is_whole:
                self._without_object |= new - set(self._files)
        self._missed = new - set(self._files)
        self._count = len(self._files)

    def flush(self, followed: Container[int]) -> None:
        """Hand all buffered rows to the kernel, where they outlive this process."""
        for file in self._logs(followed):
            with suppress(OSError, ValueError, RuntimeError):  # the script's own flush reports a full disk
                file.flush()

    def _logs(self, followed: Container[int]) -> Iterator[Any]:
        """Yield the files. A new binary file counts only if the training's objects, with the ids in `followed`,
        have it. Most others are checkpoints that a thread writes, and a flush would wait for that thread."""
        for descriptor, file in self._files.items() if self._count else ():
            if descriptor.appends or type(file) is io.TextIOWrapper or id(file) in followed:
                yield file

    def _find_objects(self, wanted: dict[int, _Descriptor], *, is_whole: bool) -> None:
        if not wanted:
            return
        for generation in islice(heap.youngest_first(_KINDS), None if is_whole else YOUNG_GENERATIONS):
            for file in generation:
                descriptor = wanted.get(_number_of(file))
                if descriptor is not None and (type(file) is io.TextIOWrapper or descriptor not in self._files):
                    self._files[descriptor] = file  # a text file has a second buffer
            if all(descriptor in self._files for descriptor in wanted.values()):
                return


def _is_open(file: Any) -> bool:
    return _number_of(file) >= 0


def _number_of(file: Any) -> int:
    """Return the descriptor of a plain open file, or -1. A flush would change the bytes of a compressed one."""
    with suppress(ValueError):  # it is closed or detached
        buffer: Any = file.buffer if type(file) is io.TextIOWrapper else file
        if type(buffer) in _BUFFERS and type(buffer.raw) is io.FileIO:
            return int(buffer.fileno())
    return -1


def written_paths() -> set[str]:
    """Return the real paths of the files that this process has open for writing."""
    return {descriptor.path for descriptor in _written_descriptors()}


def _written_descriptors() -> Iterator[_Descriptor]:
    """Yield those of regular files, apart from ours and the standard streams. Slots have no links."""
    for entry in os.scandir("/proc/self/fd"):  # `listdir` would return its own descriptor, already closed
        number = int(entry.name)
        with suppress(OSError):  # it has been closed
            status = os.fstat(number)
            if number > 2 and stat.S_ISREG(status.st_mode) and status.st_nlink:
                path = os.readlink(f"/proc/self/fd/{number}")
                flags = fcntl.fcntl(number, fcntl.F_GETFL)
                if flags & os.O_ACCMODE != os.O_RDONLY and f"{HIDDEN}/" not in path:
                    yield _Descriptor(number, path, appends=bool(flags & os.O_APPEND))
