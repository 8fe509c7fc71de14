"""The output of a launcher that no command has confirmed yet. Pure."""

from __future__ import annotations

from collections import deque

from rdzv.node.output.marks import Marked
from rdzv.node.ssh.protocol import Numbered, WorkerBytes, encode

WINDOW_BYTES = 2 << 20  # a launcher without an endpoint waits while this much is not confirmed
MISSED_BYTES = 256 << 10  # of the last output of any other, for the next command that follows


class Backlog:
    def __init__(self, *, keeps_all: bool) -> None:
        self._keeps_all = keeps_all
        self._lines: deque[bytes] = deque()
        self._bytes = 0
        self._count = 0  # of all pieces so far

    @property
    def is_full(self) -> bool:
        return self._bytes >= WINDOW_BYTES

    def add(self, piece: WorkerBytes | Marked) -> bytes:
        """Keep a piece, and return its line for the commands."""
        self._count += 1
        line = encode(Numbered(self._count, piece))
        self._lines.append(line)
        self._bytes += len(line)
        while not self._keeps_all and self._bytes > MISSED_BYTES:
            self._bytes -= len(self._lines.popleft())
        return line

    def confirm(self, number: int) -> None:
        """Forget the pieces up to this one."""
        while len(self._lines) > max(self._count - number, 0):
            self._bytes -= len(self._lines.popleft())

    def lines(self) -> bytes:
        return b"".join(self._lines)
