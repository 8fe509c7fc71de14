"""The queue between the launcher and its log files.

    relay ──→ queue ──→ a thread ──→ the scribe ──→ files

A disk that works gets every byte: if the queue is full, the relay waits for room, as a worker under torchrun waits for
the disk. If a write fails, or the queue is full and a write hangs, lines are dropped and counted.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from rdzv.node.processes.scribe_process import ScribeProcess, ScribeReply

PENDING_MAX = 64 << 20  # bytes in the queue, of all files
WRITE_MAX = 1 << 20  # bytes of one write
STALL_S = 3.0  # the relay waits no longer for one write
HUNG_S = 10.0  # a write that takes this long gets a warning, and the launcher's exit no longer waits for it
NO_RESPONSE = "the file system does not respond"


@dataclass(eq=False, slots=True)
class LogFile:
    """One file of a LogWriter. Any thread may use it, and no call raises an error of the disk."""

    writer: LogWriter
    path: str
    private: str = ""  # see rdzv.bare.scribe for these two
    replaces: bool = False
    is_closed: bool = False
    pending: bytearray = field(default_factory=bytearray)  # its first bytes may be on their way to the disk
    has_cut_line: bool = False  # its last dropped bytes did not end a line
    on_loss: Callable[[str], None] | None = None  # gets the reason whenever bytes are dropped

    def write(self, data: bytes, *, may_wait: bool = False) -> None:
        """Append to the file, and create it if need be. `may_wait`: for room in the queue; not in the event loop."""
        self.writer.put(self, data, may_wait=may_wait)

    def close(self, last: bytes = b"") -> None:
        """Append these last bytes, and close the file after them."""
        self.is_closed = True
        self.write(last)


class LogWriter:
    """Writes files in turn. `close` must be called to write the last bytes."""

    def __init__(self, on_problem: Callable[[str, str], None]) -> None:
        """`on_problem` gets a path and a reason, once for each reason, in any thread."""
        self.dropped = 0  # lines
        self._on_problem = on_problem
        self._reasons: set[str] = set()
        self._has_failed = False  # since the last `check`
        self._changed = threading.Condition()
        self._due: dict[LogFile, None] = {}  # in the order of their turns
        self._pending = 0  # bytes
        self._current: LogFile | None = None  # is being written
        self._moved_at = 0.0  # when the last write began or ended, or the wait for one
        self._is_closed = False
        self._scribe = ScribeProcess()
        self._thread = threading.Thread(target=self._run, name="log files", daemon=True)

    def put(self, file: LogFile, data: bytes, *, may_wait: bool) -> None:
        """Queue bytes for a file, or count them as dropped."""
        with self._changed:
            if self._is_closed:
                return
            if self._thread.ident is None:
                self._thread.start()
            if self._is_idle():
                self._moved_at = time.monotonic()
            if may_wait:
                self._wait(lambda: self._pending < PENDING_MAX, STALL_S)
            stalled_s = time.monotonic() - self._moved_at
            if stalled_s >= HUNG_S:
                self._report(file, NO_RESPONSE)
            if self._pending >= PENDING_MAX and stalled_s >= STALL_S:
                self._drop(file, data, NO_RESPONSE)
            else:
                file.pending += data
                self._pending += len(data)
            self._due[file] = None
            self._changed.notify_all()

    def flush(self, within_s: float) -> None:
        """Wait until all is written, for at most this long. A write that has taken this long already ends the wait."""
        with self._changed:
            self._changed.wait_for(self._is_idle, self._moved_at + within_s - time.monotonic())

    def check(self, within_s: float) -> bool:
        """Flush, and return whether all is written, and no write has failed since the last call."""
        with self._changed:
            self.flush(within_s)
            is_working = self._is_idle() and not self._has_failed
            self._has_failed = False
            return is_working

    def close(self) -> None:
        """Return when all is written, or when one write has taken HUNG_S. `dropped` is then final. Idempotent."""
        with self._changed:
            if self._is_closed:
                return
            self._wait(self._is_idle, HUNG_S)
            self._is_closed = True
            left = set(filter(None, (self._current, *self._due)))
            for file in left:
                self._drop(file, file.pending, NO_RESPONSE)
            self._changed.notify_all()
        if not left and self._thread.is_alive():
            self._thread.join(HUNG_S)
        self._scribe.kill()

    def _is_idle(self) -> bool:
        return self._current is None and not self._due

    def _wait(self, is_done: Callable[[], bool], patience_s: float) -> None:
        """Wait for a condition, as long as each write takes less than `patience_s`."""
        while not is_done() and (left_s := self._moved_at + patience_s - time.monotonic()) > 0:
            self._changed.wait(left_s)

    def _drop(self, file: LogFile, data: bytes | bytearray, reason: str) -> None:
        self._has_failed = True
        if data:
            is_cut = not data.endswith(b"\n")
            # A line that is dropped in pieces counts once.
            self.dropped += data.count(b"\n") + int(is_cut) - int(file.has_cut_line)
            file.has_cut_line = is_cut
            if file.on_loss is not None:
                file.on_loss(reason)
        self._report(file, reason)

    def _report(self, file: LogFile, reason: str) -> None:
        if reason not in self._reasons:
            self._reasons.add(reason)
            self._on_problem(file.path, reason)

    def _run(self) -> None:
        while self._write_next():
            pass
        self._scribe.close()

    def _write_next(self) -> bool:
        """Wait for a file's turn, and write one piece of it. Return False after `close`."""
        with self._changed:
            self._changed.wait_for(lambda: self._due or self._is_closed)
            if self._is_closed:
                return False
            file = self._current = next(iter(self._due))
            del self._due[file]
            data = bytes(file.pending[:WRITE_MAX])
            closes = file.is_closed and len(data) == len(file.pending)
        request = {"path": file.path, "private": file.private, "replaces": file.replaces, "closes": closes}
        self._settle(file, data, self._scribe.write(request, data))
        return True

    def _settle(self, file: LogFile, data: bytes, reply: ScribeReply) -> None:
        """Remove a piece from the queue after its write."""
        with self._changed:
            if self._is_closed:
                return  # `close` has counted it
            if reply.written:
                file.has_cut_line = False
            if reply.error:
                self._drop(file, data[reply.written :], reply.error)
            del file.pending[: len(data)]
            self._pending -= len(data)
            if file.pending:
                self._due[file] = None
            self._current = None
            self._moved_at = time.monotonic()
            self._changed.notify_all()
