"""A worker's imports, in memory that it shares with the spawner. The worker keeps no descriptor and starts no thread.

The memory begins with the end of the text, and a flag that the spawner sets before it stops the worker. Each line of
the text is a letter and its fields, separated by tabs:

    R instant            the script begins, by CLOCK_MONOTONIC
    S json               the surroundings of the imports that follow
    B name importer      an import begins; see hooks.importer_of
    E name seconds       it has ended; the time is without that of the imports in it
    F name seconds       it has failed
    O json               learned modules that do not fit this worker, each with the reason
    L                    a setting of the script came too late for a fork
    X json               the uncaught exception that ends the worker

Threads and forked children of the worker write without a lock. A line that they damage is skipped.
"""

from __future__ import annotations

import _thread
import contextlib
import ctypes
import mmap
import os
from json import dumps, loads  # by name, because the script may patch these modules
from time import monotonic

from .hooks import Hooks, importer_of
from .memory_file import memory_file

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from .surroundings import Surroundings

SIZE = 4 << 20  # enough for 30,000 modules; only written pages use memory
_END, _STOPS, _TEXT = 0, 8, 16
_mmap = ctypes.CDLL(None).mmap
_mmap.restype = ctypes.c_ssize_t
_mmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long)
_Memory = ctypes.c_char * SIZE


class ImportLogWriter:
    """The worker's side."""

    def __init__(self, fd: int) -> None:
        """Take the descriptor of a LogReader, and close it. (The module mmap would keep a copy.)"""
        address = _mmap(None, SIZE, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_SHARED, fd, 0)
        os.close(fd)
        self._memory = memoryview(_Memory() if address == -1 else _Memory.from_address(address)).cast("B")
        self._end = self._memory[_END:_STOPS].cast("Q")
        self._begun: set[str] = set()
        self._open: dict[int, list[list[float]]] = {}  # thread → its imports: their start, and the time of inner ones

    @property
    def is_being_stopped(self) -> bool:
        return self._memory[_STOPS] != 0

    def start(self, read_surroundings: Callable[[], Surroundings | None]) -> None:
        """Log all imports from now on."""

        def begin(name: str) -> None:
            self._open.setdefault(_thread.get_ident(), []).append([monotonic(), 0.0])
            if name not in self._begun:  # a script may try a missing module in each step
                if (surroundings := read_surroundings()) is not None:
                    self._write(f"S\t{dumps(surroundings)}")
                self._write(f"B\t{name}\t{importer_of(name)}")

        def end(name: str, error: BaseException | None) -> None:
            stack = self._open[_thread.get_ident()]
            began, inner_s = stack.pop()
            took_s = monotonic() - began
            if stack:
                stack[-1][1] += took_s
            if error is None or name not in self._begun:
                self._write(f"{'E' if error is None else 'F'}\t{name}\t{took_s - inner_s:.6f}")
            self._begun.add(name)

        Hooks().loads(begin, end)
        self._write(f"R\t{monotonic()}")

    def outdated(self, reasons: Mapping[str, str]) -> None:
        self._write(f"O\t{dumps(reasons)}")

    def is_late(self) -> None:
        self._write("L")

    def ends_by(self, error: BaseException) -> None:
        with contextlib.suppress(Exception):  # of the user's __str__
            self._write(f"X\t{dumps(f'{type(error).__name__}: {error}'.splitlines()[0][:300])}")

    def _write(self, line: str) -> None:
        data = line.encode(errors="replace") + b"\n"
        start = _TEXT + self._end[0]
        if (end := start + len(data)) <= SIZE:
            self._memory[start:end] = data
            self._end[0] = end - _TEXT


class Imported:
    """What one worker has imported so far."""

    def __init__(self) -> None:
        self.began_at = 0.0  # of the script; 0: not yet
        self.names: dict[str, Surroundings] = {}  # in the order in which the imports began
        self.importers: dict[str, str] = {}
        self.seconds: dict[str, float] = {}  # of those that have ended
        self.failed: set[str] = set()
        self.outdated: dict[str, str] = {}
        self.error = ""
        self.is_late = False
        self._surroundings: Surroundings = {}

    @property
    def is_importing(self) -> bool:
        return len(self.seconds) < len(self.names)

    def add(self, line: str) -> None:
        """Raises ValueError for a damaged line."""
        match line.split("\t"):
            case ["B", name, importer]:
                self.importers.setdefault(name, importer)
                self.names.setdefault(name, self._surroundings)
            case ["E" | "F" as kind, name, seconds] if name in self.names:
                self.seconds.setdefault(name, float(seconds))
                (self.failed.add if kind == "F" else self.failed.discard)(name)
            case ["S", text] if text.startswith("{"):
                self._surroundings = loads(text)
            case ["O", text] if text.startswith("{"):
                self.outdated.update(loads(text))
            case ["X", text] if text.startswith('"'):
                self.error = loads(text)
            case ["L"]:
                self.is_late = True
            case ["R", instant]:
                self.began_at = float(instant)
            case _:
                raise ValueError(line)


class LogReader:
    """The spawner's side."""

    def __init__(self) -> None:
        """Raises OSError."""
        self.fd = memory_file("imports")
        try:
            os.ftruncate(self.fd, SIZE)
        except OSError:
            self.close()
            raise
        self.imported = Imported()
        self._read = 0

    def read(self) -> bool:
        """Read new lines. Return whether one of them is news."""
        it = self.imported
        before = (it.began_at, len(it.names), len(it.seconds), len(it.outdated))
        end = min(memoryview(os.pread(self.fd, _STOPS, _END)).cast("Q")[0], SIZE)
        for line in os.pread(self.fd, max(0, end - self._read), _TEXT + self._read).splitlines():
            with contextlib.suppress(ValueError):
                it.add(line.decode())
        self._read = end
        return before != (it.began_at, len(it.names), len(it.seconds), len(it.outdated))

    def announce_stop(self) -> None:
        os.pwrite(self.fd, b"\1", _STOPS)

    def close(self) -> None:
        os.close(self.fd)
