"""The socket between a worker and its launcher, and the thread that reads it while the training thread may be blocked.

A message to the launcher has a field `is`, and one from the launcher a field `do`. It needs no torch.
"""

from __future__ import annotations

import os
import select
import socket
import threading
import traceback
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from rdzv.api.secondary import looks_like_victim
from rdzv.bare.wire import Channel, Gone
from rdzv.compat.swallowed import log_swallowed, suppress

if TYPE_CHECKING:
    from rdzv.bare.wire import Body


def inherited(address: str) -> int | None:
    """Return the descriptor of DESCRIPTOR:INODE or DESCRIPTOR:INODE:PID. None: a program in between has closed it, or
    it belongs to the parent of this process."""
    with suppress(ValueError, OSError):
        fd, inode, *pid = map(int, address.split(":"))
        if pid in ([], [os.getpid()]) and os.fstat(fd).st_ino == inode:
            return fd
    return None


class Link:
    """It owns its descriptor."""

    def __init__(self, fd: int) -> None:
        os.set_inheritable(fd, False)
        self._channel = Channel(socket.socket(fileno=fd))
        self._sending = threading.RLock()  # the garbage collector may send too
        self._handlers: dict[str, Callable[[Body], object]] = {}
        self._is_closed = False

    def send(self, word: str, **fields: Any) -> None:
        """Send a message, from any thread. If the launcher has gone, only the link's own thread notices."""
        with self._sending, suppress(Gone):
            if not self._is_closed:
                self._channel.send({"is": word, **fields})

    def on(self, order: str, handler: Callable[[Body], object]) -> None:
        """Let the thread call `handler` with each such message."""
        self._handlers[order] = handler

    def serve(
        self,
        name: str,
        *,
        between: Callable[[], float | None] = lambda: None,
        gone: Callable[[], object] = lambda: None,
    ) -> None:
        """Start the thread. It calls `between` before each wait, which returns the seconds of the wait or None for no
        limit. It ends after `gone` if the launcher has closed the socket."""
        threading.Thread(target=self._run, args=(between, gone), name=name, daemon=True).start()

    def close(self) -> None:
        """Close the socket, for example in a forked child, which is no worker."""
        self._is_closed = True
        self._channel.close()

    def _run(self, between: Callable[[], float | None], gone: Callable[[], object]) -> None:
        poll = select.poll()
        poll.register(self._channel, select.POLLIN)
        while not self._is_closed:
            if not poll.poll(None if (seconds := between()) is None else 1000 * seconds):
                continue
            try:
                frames = self._channel.receive()
            except Gone:
                log_swallowed()
                with self._sending:
                    self.close()
                gone()
                return
            for body, _ in frames:
                self._handlers[body["do"]](body)


def is_secondary(error: BaseException) -> bool:
    """Return whether an exception, or one before it, looks as if the failure of another worker has caused it."""
    if isinstance(error, SystemExit) and not error.code:
        return False
    chain: list[BaseException] = []
    found: BaseException | None = error
    while found is not None and found not in chain:  # scripts can chain them in a circle
        chain.append(found)
        found = found.__cause__ or found.__context__
    return any(looks_like_victim("".join(traceback.format_exception(it, chain=False))) for it in chain)
