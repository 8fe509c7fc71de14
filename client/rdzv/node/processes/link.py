"""A socket to another process of the node, in the launcher's event loop."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from rdzv.bare.wire import Channel, Gone
from rdzv.compat.swallowed import log_swallowed

if TYPE_CHECKING:
    from rdzv.bare.wire import Body


class ProcessSocket:
    """Calls `on_body` for each message, and `on_gone` once if the other side closes the socket or dies, but not after
    `close`. Both run in the loop's thread."""

    def __init__(self, sock: socket.socket, on_body: Callable[[Body], None], on_gone: Callable[[], None]) -> None:
        self._loop = asyncio.get_running_loop()
        self._channel = Channel(sock)
        self._fd = sock.fileno()
        self._on_body = on_body
        self._on_gone = on_gone
        self._open = True
        self._loop.add_reader(self._fd, self.read)

    def post(self, body: Body, fds: Sequence[int] = ()) -> None:
        """Send a message. If the other side is gone, the message is lost and `on_gone` is called. Raises OSError for a
        descriptor that is not open, and ValueError for a message that is too large."""
        if not self._open:
            return
        try:
            self._channel.post(body, fds)
        except Gone:
            log_swallowed()
            self._loop.call_soon(self._end_after_last_messages)  # the caller does not expect `on_body` now
            return
        if self._channel.pending:
            self._loop.add_writer(self._fd, self._write)

    def read(self) -> bool:
        """Process the received messages. Return whether there were any."""
        if not self._open:
            return False
        try:
            frames = self._channel.receive()
        except Gone:
            self._end()
            return False
        for body, fds in frames:
            for fd in fds:
                os.close(fd)  # no message has descriptors
            self._on_body(body)
        return bool(frames)

    def finish(self) -> None:
        """Process the last messages of a process that has ended, and close the socket."""
        self._read_all()
        self.close()

    def close(self) -> None:
        """Close the socket. Idempotent."""
        if self._open:
            self._open = False
            self._loop.remove_reader(self._fd)
            self._loop.remove_writer(self._fd)
            self._channel.close()

    def _write(self) -> None:
        try:
            self._channel.flush()
        except Gone:
            log_swallowed()
            self._end_after_last_messages()
            return
        if not self._channel.pending:
            self._loop.remove_writer(self._fd)

    def _end_after_last_messages(self) -> None:
        """A write has failed. What the other side sent before may name the reason."""
        self._read_all()
        if self._open:
            self._end()

    def _read_all(self) -> None:
        while self.read():
            pass

    def _end(self) -> None:
        self.close()
        self._loop.call_soon(self._on_gone)
