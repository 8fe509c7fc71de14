"""The last lines of each worker in the present round and in the one before, for `rdzvctl logs`. Its size is bounded.

The relay's thread adds output. A reader holds the lock only to copy a list, so it never slows a worker.
"""

from __future__ import annotations

import re
import secrets
import threading
from collections import deque
from collections.abc import Callable

from rdzv.api.secondary import ESCAPE, RANK_PREFIX
from rendezvousd.common.text import TRACEBACK

LINES_MAX = 500  # of one worker in one round
LINE_BYTES = 2000  # a longer line keeps its beginning
ERROR_LINES = 200  # of the deepest stack
LAST_WORDS_BYTES = 16 << 10
CUT = "... [cut]"
_ERROR = re.compile(rb"(?:\[rank\d+\]: )?[\w.]{0,200}(?:Error|Exception): ")
_MARK = TRACEBACK.encode()


def plain(line: bytes) -> str:
    """Return a line as a terminal leaves it, without colours."""
    return ESCAPE.sub("", _with_returns(line).rstrip(b"\r").rpartition(b"\r")[2].decode(errors="backslashreplace"))


def _with_returns(line: bytes) -> bytes:
    """In the line of an exception, a carriage return is data, and begins no new state of a progress bar."""
    return line.rstrip(b"\r").replace(b"\r", rb"\r") if _ERROR.match(line) else line


def _marked(line: bytes) -> str:
    """Return a kept line as `plain` does, with a mark if it has lost its end."""
    return plain(line) + CUT * (len(line) >= LINE_BYTES)


def _bounded(line: bytes) -> bytes:
    """Return the beginning of a long line, or of the last state of a progress bar."""
    line = _with_returns(line)
    return line[line.rfind(b"\r", 0, -1) + 1 :][:LINE_BYTES]


def _line_ends(data: bytes) -> int:
    return len(data) - len(data.replace(b"\n", b""))  # three times as quick as `count`


class KeptLines:
    """The lines of one worker in one round, from both streams. They have numbers, from 0."""

    def __init__(self, round_number: int, rank: int) -> None:
        self.id = secrets.token_hex(8)
        self.round = round_number
        self.rank = rank
        self._lock = threading.Lock()
        self._lines: deque[bytes] = deque(maxlen=LINES_MAX)
        self._count = 0
        self._unfinished: dict[int, bytes] = {}  # by stream
        self._error: list[bytes] = []  # the first lines of the last traceback, which its message may push out
        self._error_number = 0

    def feed(self, stream: int, chunk: bytes) -> None:
        data = self._unfinished.get(stream, b"") + chunk
        *lines, rest = data.rsplit(b"\n", LINES_MAX + 1)  # the first piece may have several lines
        mark = data.rfind(_MARK, 0, len(data) - len(rest)) if _MARK in data else -1  # backwards is much slower
        kept = lines[-LINES_MAX:]
        if max(map(len, kept), default=0) > LINE_BYTES:
            kept = [line if len(line) <= LINE_BYTES else _bounded(line) for line in kept]
        with self._lock:
            start = data.rfind(b"\n", 0, max(0, mark)) + 1
            if mark >= 0:
                self._error = []
                self._error_number = self._count + data.count(b"\n", 0, start)
            if (mark >= 0 or self._error) and (room := ERROR_LINES - len(self._error)):
                self._error += map(_bounded, data[start:].split(b"\n", room)[:-1])
            self._lines += kept
            self._count += len(lines) + (_line_ends(lines[0]) if lines else 0)
            self._unfinished[stream] = rest if len(rest) <= LINE_BYTES else _bounded(rest)

    def unfinished(self) -> list[str]:
        """Return the lines that have no end yet."""
        with self._lock:
            lines = list(self._unfinished.values())
        return [text for text in map(_marked, lines) if text]

    def read(self, after: int, bytes_max: int) -> tuple[list[str], int]:
        """Return the last lines from this number on that fit, and the number of the next line.

        A note stands for lines that are left out. The last traceback keeps its beginning, up to the first line of its
        exception.
        """
        with self._lock:
            lines, count = list(self._lines), self._count
            error, error_number = list(self._error), self._error_number
        head = _up_to_exception(error) if error_number >= after else []
        head = _last_that_fit(head, bytes_max // 2)
        new = lines[max(0, len(lines) - (count - after)) :]
        tail = _last_that_fit(list(map(_marked, new)), bytes_max - _size(head))
        first = count - len(tail)
        head_end = error_number + len(_up_to_exception(error))
        if head and head_end <= first:
            return [*head, *_gap(first - head_end), *tail], count
        return [*_gap(first - after if after else 0), *tail], count


def _up_to_exception(error: list[bytes]) -> list[str]:
    lines = list(map(_marked, error))
    ends = (number for number, line in enumerate(lines) if number and RANK_PREFIX.sub("", line, 1)[:1].strip())
    return lines[: next(ends, len(lines)) + 1]


def _last_that_fit(lines: list[str], bytes_max: int) -> list[str]:
    for count, line in enumerate(reversed(lines)):
        bytes_max -= _size([line])
        if bytes_max < 0:
            return lines[len(lines) - count :]
    return lines


def _size(lines: list[str]) -> int:
    return sum(len(line.encode()) + 4 for line in lines)  # with its tag and its length in a message


def _gap(count: int) -> list[str]:
    return [f"... [{count} lines left out] ..."] if count > 0 else []


class OutputMemory:
    """The kept lines of a node's workers."""

    def __init__(self, on_output: Callable[[int, int, bytes], None] | None = None) -> None:
        """`on_output` gets the arguments of each `feed`."""
        self._on_output = on_output
        self._present: dict[int, KeptLines] = {}  # by local rank
        self._before: dict[int, KeptLines] = {}
        self.size = 0  # of all output so far
        self.lacks_stdout = False  # the only worker writes to the launcher's own

    def begin_round(self, number: int, first_rank: int, slots: int) -> None:
        self._before = self._present
        self._present = {local_rank: KeptLines(number, first_rank + local_rank) for local_rank in range(slots)}

    def feed(self, local_rank: int, stream: int, chunk: bytes) -> None:
        """Add output. The relay's thread calls this."""
        self.size += len(chunk)
        if (kept := self._present.get(local_rank)) is not None:
            kept.feed(stream, chunk)
        if self._on_output is not None:
            self._on_output(local_rank, stream, chunk)

    def of_rounds(self) -> list[KeptLines]:
        """Return the lines of all workers, the earlier round first."""
        return [*self._before.values(), *self._present.values()]

    def unfinished(self) -> list[str]:
        """Return the lines of this round that have no end yet."""
        return [line for kept in self._present.values() for line in kept.unfinished()]

    def last_words(self) -> str:
        """Return the last lines of each worker of this round."""
        return "\n".join(line for kept in self._present.values() for line in kept.read(0, LAST_WORDS_BYTES)[0])
