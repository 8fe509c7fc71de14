"""Messages between two processes of a node: a JSON object with open descriptors.

A frame is an 8-byte header (length of the body, number of descriptors) and the body. The descriptors are attached to
its first byte. The socket is a stream, because datagram and SOCK_SEQPACKET sockets cut messages larger than their
buffer, and environments can be larger.

Interpreters without site-packages import this file, so it uses only a small part of the standard library.
"""

from __future__ import annotations

import array
import json
import os
import select
import socket
import struct
from collections import deque

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from typing import Any, TypeAlias

    Body: TypeAlias = dict[str, Any]

HEADER = struct.Struct("!IHxx")
# Seconds of CLOCK_BOOTTIME on the keeper's pipe. Writes and reads of this size are atomic.
INSTANT = struct.Struct("=d")
# The keeper's exit code after it has killed everything at that instant. The spawner does not use it.
LEASE_ENDED = 124
# The exit code of a spawner that leaves processes behind on purpose, and of its keeper.
RELEASED = 123
# execve accepts at most 6 MiB of arguments and environment, and JSON needs at most 6 characters per byte.
BODY_MAX = 40 << 20
# stdin, stdout, stderr and a helper's descriptors. The kernel's limit is 253.
FDS_MAX = 32
# Bytes of one read. The default size of a socket buffer is about three of these.
READ_BYTES = 64 << 10
# A zygote's reply in the place of a pid: one of its modules has changed on disk.
CHANGED = b"changed"
# DESCRIPTOR:INODE of the worker's end of its socket for --rescue. hooks.py adds :PID, because children inherit it.
RESCUE_SOCKET = "RENDEZVOUSD_RESCUE"
# DESCRIPTOR:INODE,... of the memory in which the launcher holds the shards of a worker.
RESCUE_SLOTS = "RENDEZVOUSD_RESCUE_SLOTS"
RESCUE_RECORDS = "RENDEZVOUSD_RESCUE_RECORDS"  # one more such file; see rdzv.rescue.worker.check.records
RESCUE_MOVER = "RENDEZVOUSD_RESCUE_MOVER"  # a socket; see rdzv.rescue.storage.mover_calls
_encode = json.JSONEncoder(separators=(",", ":")).encode  # a preloaded module may replace json.dumps


class Gone(ConnectionError):
    """The other side has closed its end, died, or sent invalid data."""


class Channel:
    """One end of a connected stream socket, made non-blocking. The owner waits for `fileno()` to be ready."""

    def __init__(self, sock: socket.socket) -> None:
        sock.setblocking(False)
        self._sock = sock
        self._in = bytearray()
        self._in_fds: deque[int] = deque()
        # Callers limit this queue, because each waits for a reply before its next request.
        self._out: deque[tuple[memoryview, tuple[int, ...]]] = deque()

    def fileno(self) -> int:
        return self._sock.fileno()

    @property
    def pending(self) -> bool:
        """Return whether data is queued. Call `flush` when the socket is writable."""
        return bool(self._out)

    def post(self, body: Body, fds: Sequence[int] = ()) -> None:
        """Send a frame, or queue the part that the socket does not accept now. The descriptors are copied, so the
        caller may close its own. Raises Gone, OSError for a descriptor that is not open, and ValueError for a frame
        that is too large."""
        data = _encode(body).encode()
        if len(data) > BODY_MAX or len(fds) > FDS_MAX:
            raise ValueError(f"a frame of {len(data)} bytes and {len(fds)} descriptors is too big")
        copies: list[int] = []
        try:
            for fd in fds:
                copies.append(os.dup(fd))  # noqa: PERF401  the first ones are to be closed when a later one fails
        except OSError:
            _close(copies)
            raise
        self._out.append((memoryview(HEADER.pack(len(data), len(fds)) + data), tuple(copies)))
        self.flush()

    def send(self, body: Body) -> None:
        """Send a frame, and wait until the socket has accepted it. Raises Gone."""
        self.post(body)
        while self._out:
            select.select([], [self], [])
            self.flush()

    def flush(self) -> None:
        """Write what the socket accepts without blocking. Raises Gone."""
        while self._out:
            data, fds = self._out[0]
            rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", fds))] if fds else []
            try:
                sent = self._sock.sendmsg([data], rights, socket.MSG_NOSIGNAL)
            except BlockingIOError:
                return
            except OSError as broken:
                raise Gone(str(broken)) from broken
            _close(fds)
            if sent == len(data):
                self._out.popleft()
            else:
                self._out[0] = (data[sent:], ())

    def receive(self) -> list[tuple[Body, list[int]]]:
        """Return the frames that one read completes, maybe none. The caller closes their descriptors, which are
        close-on-exec. Raises Gone at the end of the stream and if it breaks. A peer that dies with unread messages
        resets it."""
        room = socket.CMSG_SPACE(FDS_MAX * array.array("i").itemsize)
        try:
            data, ancillary, flags, _ = self._sock.recvmsg(READ_BYTES, room, socket.MSG_CMSG_CLOEXEC)
        except BlockingIOError:
            return []
        except OSError as broken:
            raise Gone(str(broken)) from broken
        for level, kind, payload in ancillary:
            if (level, kind) == (socket.SOL_SOCKET, socket.SCM_RIGHTS):
                fds = array.array("i")
                fds.frombytes(payload[: len(payload) - len(payload) % fds.itemsize])
                self._in_fds.extend(fds)
        if flags & socket.MSG_CTRUNC:
            raise Gone("descriptors were lost on the way: is the limit of open files reached?")
        if not data:
            raise Gone("the other side has closed the socket")
        self._in += data
        return list(self._frames())

    def _frames(self) -> Iterator[tuple[Body, list[int]]]:
        while len(self._in) >= HEADER.size:
            length, fd_count = HEADER.unpack_from(self._in)
            if length > BODY_MAX:
                raise Gone(f"a frame of {length} bytes: the stream is out of step")
            end = HEADER.size + length
            if len(self._in) < end:
                return
            body = json.loads(self._in[HEADER.size : end])
            del self._in[:end]
            yield body, [self._in_fds.popleft() for _ in range(fd_count)]

    def close(self) -> None:
        """Close the socket and every descriptor in its queues. Idempotent."""
        for _, fds in self._out:
            _close(fds)
        _close(self._in_fds)
        self._out.clear()
        self._in_fds.clear()
        self._sock.close()


def _close(fds: Sequence[int]) -> None:
    for fd in fds:
        os.close(fd)


def to_text(value: str) -> str:
    """Return an argument or environment string as text that keeps each byte in JSON, in any locale."""
    return os.fsencode(value).decode("latin-1")


def to_bytes(text: str) -> bytes:
    """Return the bytes of a text from `to_text`."""
    return text.encode("latin-1")
