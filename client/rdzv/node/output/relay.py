"""Relay the workers' output to the console and to log files. One thread reads all streams.

    worker ──pipe──→ ┬── a thread ────┬──→ Writer of stdout     prefixed whole lines, if there are several workers
    worker ──pty───→ ┘                ├──→ Writer of stderr
                                      ├──→ LogWriter            the same bytes
                                      └──→ the last bytes, kept for an error text and for `rdzvctl logs`

A pipe has room for a mebibyte, so a worker can be this far ahead of the thread. The thread does not read a stream
whose Writer is full, which slows the worker down. A terminal, and a disk of log files that fails, drop lines instead.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import select
import struct
import termios
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import TypeVar

from rdzv.compat.swallowed import suppress
from rdzv.node.output.canvas import ends_in_sequence, redraws
from rdzv.node.output.folding import Folding
from rdzv.node.output.line_prefixer import LinePrefixer
from rdzv.node.output.log_writer import LogFile
from rdzv.node.output.losses import OnLoss
from rdzv.node.output.tail import StreamTail
from rdzv.node.output.writer import StreamWriter

READ_MAX = 256 << 10  # bytes of one read
# Pause between two rounds of reading, so that fast output arrives in large pieces. 100,000 lines a second then need a
# tenth of a core instead of half of one. There is none while the pieces are large in any case.
NAP_S = 0.005
# On a terminal, less output than this gets no pause, in which the lines of two workers could change their order.
NAP_BYTES = 2048
# A bar is redrawn in several writes, and no other worker may come between them. It is complete after this silence.
REDRAW_S = 0.002
REDRAW_WAITS = 16
TICK_S = 0.05  # interval for lines that are shown while they grow
# A line that is incomplete for this long is a progress bar or a prompt. Its current state is shown.
LIVE_S = 1.0
TERMINAL_READS = 64  # reads of a pseudo-terminal in a row; each returns 4 KiB at most
PIPE_BYTES = 1 << 20  # the limit for unprivileged users
# The most that a drain reads of a stream that is still written to; more than a pipe holds.
DRAIN_MAX = 4 << 20
DRAIN_S = 5.0  # for a drain; it takes milliseconds unless the queue of the log files is full
JOIN_S = 1.0  # for the thread to end after the request; it takes microseconds


T = TypeVar("T")


class Passthrough:
    """Passes one stream on unchanged. Used if a node has a single worker."""

    def __init__(self) -> None:
        self._skipping = False  # dropping the rest of a line whose beginning was dropped

    def show(self, chunk: bytes, writer: StreamWriter, on_loss: OnLoss | None) -> None:
        if self._skipping:
            chunk = chunk[chunk.find(b"\n") + 1 :] if b"\n" in chunk else b""
        if chunk:
            self._skipping = not writer.put(chunk, self, on_loss=on_loss) and not chunk.endswith(b"\n")


class FilteredCopy:
    """A file for the lines that contain one of some texts. All workers' streams share it."""

    def __init__(self, file: LogFile, texts: Iterable[str]) -> None:
        self._file = file
        self._texts = tuple(os.fsencode(text) for text in texts if text)

    def take(self, lines: bytes) -> None:
        found = [line for line in lines.splitlines(keepends=True) if any(text in line for text in self._texts)]
        if found:
            self._file.write(b"".join(found), may_wait=True)

    def close(self) -> None:
        self._file.close()


class Stream:
    """One stream of one worker. The relay owns the descriptor.

    `log`: is closed with the stream. `prefix`: None passes all output on unchanged. `writer`: None shows nothing.
    `is_exact`: whole lines are passed on, and no byte is added. `on_loss`: for the writer.
    """

    def __init__(
        self,
        fd: int,
        *,
        writer: StreamWriter | None,
        prefix: bytes | None = None,
        log: LogFile | None = None,
        copy: FilteredCopy | None = None,
        terminal: int | None = None,
        folding: Folding | None = None,
        keeps_tail: bool = True,
        is_exact: bool = False,
        on_loss: OnLoss | None = None,
    ) -> None:
        self._on_loss = on_loss
        self._source = None if is_exact else self
        self.orphan_fd = -1  # see Relay.hand_over
        self.fd = fd
        self.on_output: Callable[[bytes], None] | None = None  # set it before the relay has the stream
        self.log = log
        self.tail = StreamTail()
        self._keeps_tail = keeps_tail
        self.ended = False
        self._writer = writer
        self._prefix = prefix or b""
        self.is_drawn = prefix is not None and writer is not None and writer.is_terminal  # its writer adds the prefix
        of_lines = b"" if self.is_drawn else prefix
        on_terminal = self.is_drawn or terminal is not None
        self._lines = None if of_lines is None else LinePrefixer(of_lines, on_terminal=on_terminal, is_exact=is_exact)
        self._through = Passthrough()
        self._copy, self._copied = copy, LinePrefixer(prefix or b"")
        self._terminal = terminal  # this pseudo-terminal gets its size
        self._columns_used = len(prefix or b"")
        self._grows_since = 0.0  # since when a line is incomplete; 0: none is
        self._folding = folding
        os.set_blocking(fd, False)

    def read(self) -> int:
        """Read up to READ_MAX bytes. Return their number; 0 also at the end of the stream."""
        chunks: list[bytes] = []
        over = False
        waits = 0
        for _ in range(1 if self._terminal is None else TERMINAL_READS):
            try:
                chunk = os.read(self.fd, READ_MAX)
            except BlockingIOError:
                waits += 1
                if waits <= REDRAW_WAITS and self._redraw_goes_on(b"".join(chunks)):
                    continue
                break
            except OSError:  # the end of a pseudo-terminal
                chunk = b""
            if not chunk:
                over = True
                break
            chunks.append(chunk)
        if chunks:
            self._take(b"".join(chunks))
        if over:
            self.end()
        return sum(map(len, chunks))

    def _redraw_goes_on(self, data: bytes) -> bool:
        """Wait a moment if this output is part of a bar, and return whether more has come."""
        is_move_down = data == b"\n" and not self.grows
        if not self.is_drawn or not (is_move_down or redraws(data)):
            return False
        waiter = select.poll()
        waiter.register(self.fd, select.POLLIN)
        return bool(waiter.poll(REDRAW_S * 1000))

    def drain(self) -> None:
        """Read everything that was written so far."""
        left = DRAIN_MAX
        while not self.ended and left > 0 and (size := self.read()):
            left -= size

    def end(self) -> None:
        """Show a last line without a newline. Nothing is read after this."""
        if self.ended:
            return
        self.ended = True
        if self._folding is not None:
            self._pass_on(self._folding.end())
        if self._lines is not None:
            self._show(self._lines.end())
        if self._copy is not None:
            self._copy.take(self._copied.end())
        if self.log is not None:
            self.log.close()
        os.close(self.fd)

    def rename(self, prefix: bytes) -> None:
        """Change the prefix of the next lines, because the worker has another rank now."""
        self._prefix = prefix
        if self._lines is not None and not self.is_drawn:
            self._lines.prefix = prefix
        self._copied.prefix = prefix

    @property
    def shown(self) -> bool:
        return self._writer is not None

    @property
    def must_wait(self) -> bool:
        return self._writer is not None and self._writer.is_full

    @property
    def folded(self) -> int:
        """Return the number of held-back lines."""
        return 0 if self._folding is None else self._folding.held.count(b"\n")

    @property
    def interrupted(self) -> bool:
        """Return whether the held-back output is of a KeyboardInterrupt."""
        return self._folding is not None and self._folding.interrupted

    @property
    def repeated(self) -> bool:
        """Return whether the held output has the error of the last try of an outage."""
        return self._folding is not None and self._folding.repeated

    def unfold(self) -> None:
        """Show the held-back output."""
        if self._folding is not None and self._folding.held:
            self._show_released(self._folding.release())

    def unfold_other_lines(self) -> None:
        """Show the held-back lines that belong to no error. On a terminal, they include the worker's stdout."""
        if self._folding is not None and self._terminal is not None:
            self._show_released(self._folding.release_other_lines())

    def _show_released(self, data: bytes) -> None:
        self._pass_on(data)
        if self.ended and self._lines is not None:
            self._show(self._lines.end())

    @property
    def grows(self) -> bool:
        return self._lines is not None and self._lines.grows

    def show_live(self, now: float) -> None:
        """Show output that was held back for too long, and every LIVE_S the state of a line that grows."""
        if self._folding is not None and (late := self._folding.tick(now)):
            self._pass_on(late)
        if self._lines is None or not self._lines.grows:
            self._grows_since = 0.0
        elif not self._grows_since:
            self._grows_since = now
        elif now >= self._grows_since + LIVE_S:
            self._grows_since = 0.0
            self._show(self._lines.live())

    def _take(self, chunk: bytes) -> None:
        if self._keeps_tail:
            self.tail.feed(chunk, time.monotonic())
        if self.on_output is not None:
            self.on_output(chunk)
        if self._terminal is not None:
            copy_size(self._terminal, self.fd, self._columns_used)
        self._pass_on(chunk if self._folding is None else self._folding.feed(chunk, time.monotonic()))
        if self._copy is not None:
            self._copy.take(self._copied.feed(chunk))
        if self.log is not None:
            self.log.write(chunk, may_wait=True)

    def _pass_on(self, chunk: bytes) -> None:
        if self._lines is not None:
            lines = self._lines.feed(chunk)
            is_bar = self.is_drawn and redraws(chunk) and not ends_in_sequence(chunk)
            self._show(lines + self._lines.live() if is_bar else lines)
        elif self._writer is not None:
            self._through.show(chunk, self._writer, self._on_loss)

    def _show(self, data: bytes) -> None:
        if not data or self._writer is None:
            return
        if self.is_drawn:
            self._writer.draw(data, self, self._prefix, self._on_loss)
        else:
            self._writer.put(data, self._source, prefix=self._prefix, on_loss=self._on_loss)


class Relay:
    """All streams of a launcher, and their thread. All calls belong to one event loop."""

    def __init__(self) -> None:
        self._epoll = select.epoll()
        self._wake = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._epoll.register(self._wake, select.EPOLLIN)
        self._calls: deque[Callable[[], None]] = deque()
        self._streams: dict[int, Stream] = {}  # by descriptor; only the thread uses it
        self._waiting: set[Stream] = set()  # for their writers. The epoll reports only their end
        self._over = False
        self._late: asyncio.Future[None] | None = None  # a call that the thread did not answer in time
        self._thread = threading.Thread(target=self._run, name="relay", daemon=True)

    def add(self, stream: Stream) -> None:
        """Read the stream from now on, until it ends or `finish`."""
        if not self._thread.is_alive():
            self._thread.start()
        self._call(lambda: self._add(stream))

    async def drain(self, streams: Iterable[Stream]) -> None:
        """Return when everything that was written to these streams so far has been read."""
        await self._run_in_thread(Stream.drain, tuple(streams))

    async def finish(self, streams: Iterable[Stream]) -> None:
        """Read the streams like `drain`, then close them, even if a process still has them open."""
        await self._run_in_thread(self._finish, tuple(streams))

    async def hand_over(self, streams: Iterable[Stream]) -> None:
        """Like `finish`, but a stream that a process still has open goes on as `orphan_fd`, which the caller closes."""
        await self._run_in_thread(self._hand_over, tuple(streams))

    async def close(self) -> None:
        """End the thread. Call `finish` for all streams first, because unread output is lost. Call this once."""
        if self._thread.is_alive():
            await self._run_in_thread(Relay._stop, (self,))
            if self._over:
                self._thread.join(JOIN_S)
        if not self._thread.is_alive():  # a hanging thread would use the reused descriptor numbers
            self._epoll.close()
            os.close(self._wake)

    async def _run_in_thread(self, do: Callable[[T], None], streams: Sequence[T]) -> None:
        """Run a function on each stream in the thread. Return when it is done, or after DRAIN_S. A thread that hangs is
        waited for only once."""
        if not streams or not self._thread.is_alive():
            return
        loop = asyncio.get_running_loop()
        done = loop.create_future()

        def finished() -> None:
            if not done.done():
                done.set_result(None)

        def run() -> None:
            for each in streams:
                do(each)
            loop.call_soon_threadsafe(finished)

        self._call(run)
        if self._late is None or self._late.done():
            await asyncio.wait({done}, timeout=DRAIN_S)
            self._late = done

    def _call(self, call: Callable[[], None]) -> None:
        self._calls.append(call)
        os.eventfd_write(self._wake, 1)

    # ------------------------------------------------------------------------------------------------ the thread

    def _run(self) -> None:
        nap = select.poll()
        nap.register(self._wake, select.POLLIN)
        while not self._over:
            due = len(self._calls)  # all output from before these calls is in the next poll
            idle_s = TICK_S if self._ticks() else None
            ready = [fd for fd, _ in self._epoll.poll(0 if due else idle_s)]  # in the order of arrival
            streams = [self._streams[fd] for fd in ready if fd in self._streams]
            size = sum(stream.read() for stream in streams if not stream.ended)
            if self._wake in ready:
                os.eventfd_read(self._wake)
            for _ in range(due):  # only now, or a drain could put a traceback before the line that was printed first
                self._calls.popleft()()
            now = time.monotonic()
            for stream in list(self._streams.values()):
                stream.show_live(now)
                self._forget(stream)
            self._hold_back()
            least = NAP_BYTES if any(stream.is_drawn for stream in streams) else 0
            if not self._calls and least < size < READ_MAX:
                nap.poll(NAP_S * 1000)
        # The loop closes the thread's descriptors, because a caller may still be writing to wake it.

    def _hold_back(self) -> None:
        waiting = {stream for stream in self._streams.values() if stream.must_wait}
        for stream in waiting ^ self._waiting:
            if not stream.ended:
                self._epoll.modify(stream.fd, 0 if stream in waiting else select.EPOLLIN)
        self._waiting = waiting

    def _ticks(self) -> bool:
        """Return whether a stream holds output back."""
        return bool(self._waiting) or any(stream.grows or stream.folded for stream in self._streams.values())

    def _add(self, stream: Stream) -> None:
        self._streams[stream.fd] = stream
        self._epoll.register(stream.fd, select.EPOLLIN)

    def _finish(self, stream: Stream) -> None:
        stream.drain()
        stream.end()
        self._forget(stream)

    def _hand_over(self, stream: Stream) -> None:
        stream.drain()
        if not stream.ended:
            self._epoll.unregister(stream.fd)  # with a copy, its close would not do so
            stream.orphan_fd = os.dup(stream.fd)
        stream.end()
        self._forget(stream)

    def _forget(self, stream: Stream) -> None:
        # A closed descriptor has left the epoll, and its number may belong to another stream now.
        if stream.ended and self._streams.get(stream.fd) is stream:
            del self._streams[stream.fd]

    def _stop(self) -> None:
        self._over = True


def channel(like: int) -> tuple[int, int]:
    """Return a channel for a worker's output: (our end, the worker's end). It is a pseudo-terminal if `like` is a
    terminal, so that the worker still has one. Otherwise, and if none is available, it is a pipe. Raises OSError."""
    if os.isatty(like):
        with suppress(OSError, termios.error):
            return _pseudo_terminal()
    return pipe()


def pipe() -> tuple[int, int]:
    """Return a large pipe: (our end, the worker's end). Raises OSError."""
    ours, theirs = os.pipe2(os.O_CLOEXEC)
    with suppress(OSError):  # the user's limit for large pipes is reached: use the default size
        fcntl.fcntl(theirs, fcntl.F_SETPIPE_SZ, PIPE_BYTES)
    return ours, theirs


def _pseudo_terminal() -> tuple[int, int]:
    ours, theirs = os.openpty()
    modes = termios.tcgetattr(theirs)
    modes[1] &= ~termios.OPOST  # the real terminal does this
    modes[3] &= ~(termios.ECHO | termios.ICANON | termios.ISIG)
    termios.tcsetattr(theirs, termios.TCSANOW, modes)
    return ours, theirs


def columns_variable(stdout: int) -> dict[str, str]:
    """Return COLUMNS for a worker whose lines get a prefix on a terminal. Rich asks stdin for the width, and stdin is
    the real terminal, which is too wide. Then each new state of a progress bar would need another line."""
    with suppress(OSError):
        columns = os.get_terminal_size(stdout).columns
        if columns < os.get_terminal_size(0).columns:
            return {"COLUMNS": str(columns)}
    return {}


def copy_size(terminal: int, to: int, columns_used: int = 0) -> None:
    """Set the size of the pseudo-terminal `to` to that of `terminal`, without the columns of the prefix."""
    with suppress(OSError):
        columns, rows = os.get_terminal_size(terminal)
        columns = max(0, columns - columns_used)
        if os.get_terminal_size(to) != (columns, rows):
            fcntl.ioctl(to, termios.TIOCSWINSZ, struct.pack("4H", rows, columns, 0, 0))
