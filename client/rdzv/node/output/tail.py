"""The end of a worker's stream, with the beginning of a traceback whose long message has pushed it out. Pure."""

from __future__ import annotations

import re

from rendezvousd.common.text import TRACEBACK, cut_note

TAIL_BYTES = 16 << 10  # a usual traceback, and the lines around it
HEAD_BYTES = 64 << 10  # the deepest stack, and the beginning of the message
# To print one exception. If output pushes a traceback out later, the worker has caught the exception and gone on.
PRINT_S = 2.0
PRINT_RATE = 1 << 20  # bytes a second
LINE_BYTES = 1024  # that count of one line
_MARK = TRACEBACK.encode()
# faulthandler's last line. With large libraries it is long enough to push the reason of a crash out.
_MODULES = re.compile(rb"(?<=\nExtension modules: )[^\n]+")


class StreamTail:
    """`last` has the last TAIL_BYTES."""

    def __init__(self) -> None:
        self.last = b""
        self._head = b""  # from the start of the last traceback; empty: there is none
        self._since_mark = 0  # bytes
        self._marked_at = 0.0
        self._late = 0  # bytes that came too long after it

    def feed(self, chunk: bytes, now: float) -> None:
        data = self.last + chunk
        if _MARK in data and (at := data.rfind(_MARK, max(0, len(self.last) - len(_MARK) + 1))) >= 0:
            self._head, self._since_mark = data[at : at + HEAD_BYTES], len(data) - at
            self._marked_at, self._late = now, 0
        elif self._head:
            self._since_mark += len(chunk)
            self._late += self._late_bytes(chunk, now)
            self._head = b"" if self._late > TAIL_BYTES else self._head + chunk[: HEAD_BYTES - len(self._head)]
        if b"\nExtension modules: " in data:
            data = _MODULES.sub(b"...", data)
        self.last = data[-TAIL_BYTES:]

    def _late_bytes(self, chunk: bytes, now: float) -> int:
        """Return how much this output counts against the traceback. A huge message takes long, but it has few lines,
        or comes faster than a log does."""
        if now <= self._marked_at + PRINT_S + self._since_mark / PRINT_RATE:
            return 0
        lines = chunk.splitlines(keepends=True)
        return sum(min(len(line), LINE_BYTES) for line in lines if line.endswith((b"\n", b"\r")))

    def with_traceback(self) -> bytes:
        """Return `last`, after the beginning of the last traceback if that is no longer in it."""
        before = self._since_mark - len(self.last)
        if not self._head or before <= 0:
            return self.last
        missing = before - len(self._head)
        return self._head[:before] + (cut_note(missing).encode() if missing > 0 else b"") + self.last
