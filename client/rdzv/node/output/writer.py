"""Write lines to stdout or stderr, in a separate thread.

A slow or stopped reader blocks no other part of the launcher. For a pipe or a file, the sources of the lines wait while
the queue is full. For a terminal, lines that do not fit are dropped and counted, and one line can be pinned: it stays
below all others until it is replaced. At the end, each reader is waited for, unless a signal has come.
"""

from __future__ import annotations

import contextlib
import errno
import os
import select
import threading
from collections import deque
from collections.abc import Callable

from rdzv.net.run_blocking import run_blocking
from rdzv.node.output.canvas import Canvas
from rdzv.node.output.losses import OnLoss

# Limit of the queue in bytes: more than a second of output at 100,000 lines a second.
PENDING_MAX = 16 << 20
# Extra room for the launcher's own few lines, above all its last one.
OWN_MAX = 1 << 20
WRITE_MAX = 64 << 10  # bytes of one system call: what a pipe accepts at once
COUNTED_MAX = 16 << 10  # bytes of a piece whose lines are counted; more than a screen
# At the end, after a signal, a writer waits this long for a reader that reads nothing.
STALL_S = 5.0
TOO_SLOW = "its reader was too slow"
ERASE_LINE = b"\r\x1b[K"


class StreamWriter:
    """Writes pieces of output in order. `close` must be called to write the last ones.

    Only the same source may continue an unfinished line. Before a piece of another source the line is ended, and its
    rest becomes a line with the prefix of its source.
    """

    def __init__(self, fd: int, name: str, pending_max: int = PENDING_MAX, *, may_drop: bool = False) -> None:
        """`may_drop`: treat the reader like a terminal."""
        self._fd = fd
        self.is_terminal = os.isatty(fd)
        self._write_max = None if os.path.isfile(fd) else WRITE_MAX  # after each call the thread waits for the GIL
        self._drops = may_drop or self.is_terminal
        self._is_hurried = False
        self._canvas = Canvas()
        self._note = f"[{name}] ... %d lines dropped here ...\n"
        self._pending_max = pending_max
        self.lines = 0  # queued so far; it shows whether some output is still on the screen
        self._changed = threading.Condition()
        self._queue: deque[tuple[bytes, OnLoss | None]] = deque()
        self._writing: set[OnLoss] = set()  # of the pieces that the thread has taken
        self._pending = 0  # bytes in the queue, and being written
        self._dropped = 0  # lines since the last note
        self._open_line: object = None  # the source of an unfinished line at the end of the queue
        self._cut: set[object] = set()  # the sources of unfinished lines that were ended for others
        self._written = 0  # system calls that wrote something
        self._closed = False
        self._has_ended = False  # the thread has
        self._is_given_up = False
        self._pinned = b""  # the line to show below all others
        self._shown = b""  # that line as it is on the screen now
        self._thread = threading.Thread(target=self._run, name=f"outlet {fd}", daemon=True)
        self._thread.start()

    def put(
        self,
        data: bytes,
        source: object = None,
        *,
        own: bool = False,
        prefix: bytes = b"",
        on_loss: OnLoss | None = None,
    ) -> bool:
        """Queue a piece. Return False if there is no room; its lines are then counted as dropped. `own`: one of the
        launcher's own lines, which have extra room. `prefix`: for the rest of a line that was ended for others. A
        line without a `source` is never ended. `on_loss` is called if the piece is not written."""
        with self._changed:
            if not self._admit(data, on_loss, own=own):
                return False
            if self.is_terminal:
                self._canvas.note_lines(data)
            if self._open_line is not None and self._open_line is not source:
                self._push(b"\n")
                self._cut.add(self._open_line)
            if source in self._cut:
                self._cut.remove(source)
                self._push(b"" if data.startswith(b"\r") else prefix)
            self._push(data, on_loss)
            self._open_line = None if data.endswith(b"\n") else source
            self._changed.notify_all()
        return True

    def draw(self, data: bytes, source: object, prefix: bytes, on_loss: OnLoss | None = None) -> None:
        """Queue a piece for a terminal, which may move the cursor. Its lines still lack their prefix."""
        with self._changed:
            if self._admit(data, on_loss, own=False) and (drawn := self._canvas.draw(data, source, prefix)):
                self._push(drawn, on_loss)
                self._open_line = source if self._canvas.is_in_line else None
                self._changed.notify_all()

    def pin(self, line: bytes) -> None:
        """Show a line below all others, in place of the last one. It must fit the terminal, without a line end. Empty:
        show none. While the last line of a worker is unfinished, none is shown."""
        with self._changed:
            self._pinned = line
            self._changed.notify_all()

    @property
    def is_full(self) -> bool:
        """Whether the sources of lines must wait. `put` still takes what they have read."""
        return not self._drops and self._pending >= self._pending_max

    def hurry(self) -> None:
        """Let no source wait, and give up a reader that stalls at the end, because a signal has come."""
        with self._changed:
            self._drops = self._is_hurried = True
            self._changed.notify_all()

    async def flush(self) -> None:
        """Return when all pieces so far are written, or the reader is given up."""
        if self._pending:
            await run_blocking(lambda: self._wait(lambda: not self._pending), within_s=None)

    def close(self) -> None:
        """Write the rest. It blocks, so await `flush` first where signals must work. Idempotent."""
        with self._changed:
            self._closed, self._pinned = True, b""
            self._changed.notify_all()
        self._wait(lambda: self._has_ended)

    def _wait(self, is_done: Callable[[], bool]) -> None:
        with self._changed:
            while not is_done() and not self._is_given_up:
                written = self._written
                if not self._changed.wait(STALL_S) and self._is_hurried and written == self._written:
                    self._is_given_up = True
            queued = {on_loss for _, on_loss in self._queue if on_loss is not None}
            unwritten = self._writing | queued if self._is_given_up else set()
        for on_loss in unwritten:
            on_loss(TOO_SLOW)

    def _admit(self, data: bytes, on_loss: OnLoss | None, *, own: bool) -> bool:
        """Count the lines of a piece, and return whether the queue takes it."""
        if self._drops and self._pending + len(data) > self._pending_max + (OWN_MAX if own else 0):
            self._dropped += max(1, data.count(b"\n"))
            if on_loss is not None:
                on_loss(TOO_SLOW)
            return False
        self._note_dropped()
        self.lines += data.count(b"\n", -COUNTED_MAX)
        return True

    def _push(self, data: bytes, on_loss: OnLoss | None = None) -> None:
        self._queue.append((data, on_loss))
        self._pending += len(data)

    def _note_dropped(self) -> None:
        if self._dropped:
            note = (self._note % self._dropped).encode("utf-8", "backslashreplace")
            self._push(note if self._open_line is None else b"\n" + note)
            self._canvas.note_lines(note)
            self._dropped, self._open_line = 0, None

    def _run(self) -> None:
        while taken := self._next():
            data, size = taken
            try:
                self._write(memoryview(data))
            except ConnectionError:  # the reader has closed its end, as `head` does
                pass
            except OSError as error:
                has_hung_up = self.is_terminal and error.errno == errno.EIO
                for on_loss in () if has_hung_up else self._writing:
                    on_loss(error.strerror or str(error))
            with self._changed:
                self._writing = set()
                self._pending -= size
                self._changed.notify_all()
        with self._changed:
            self._has_ended = True
            self._changed.notify_all()

    def _next(self) -> tuple[bytes, int] | None:
        """Wait for something to write. Return it, and its size in the queue. None: closed, and all is written."""
        with self._changed:
            while not self._queue and not self._dropped and not self._closed and self._shown == self._wanted():
                self._changed.wait()
            if not self._queue:
                self._note_dropped()
            taken, size = [], 0
            while self._queue and size < WRITE_MAX:
                piece, on_loss = self._queue.popleft()
                taken.append(piece)
                size += len(piece)
                if on_loss is not None:
                    self._writing.add(on_loss)
            before, self._shown = self._shown, self._wanted()
        data = b"".join((ERASE_LINE if before else b"", *taken, self._shown))
        return (data, size) if data else None

    def _wanted(self) -> bytes:
        """Return the pinned line, if there is an empty line for it below the last output."""
        return self._pinned if not self._queue and self._open_line is None else b""

    def _write(self, data: memoryview) -> None:
        while data:
            try:
                data = data[os.write(self._fd, data[: self._write_max]) :]
                self._written += 1
            except BlockingIOError:  # another process has made the shared descriptor non-blocking
                waiter = select.poll()
                waiter.register(self._fd, select.POLLOUT)
                waiter.poll()


def same_file(one: int, other: int) -> bool:
    """Return whether two descriptors refer to the same file."""
    with contextlib.suppress(OSError):
        return os.path.samestat(os.fstat(one), os.fstat(other))
    return False


def stdout_is_data() -> bool:
    """Return whether stdout is for a program or a file of results: it is no terminal, and not where stderr goes."""
    return not os.isatty(1) and not same_file(1, 2)
