"""Receive the calls of this node's workers and launcher. Each gets a thread, and a heartbeat until its reply."""

from __future__ import annotations

import logging
import os
import select
import socket
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait

from msgspec import Raw, msgpack

from rdzv.rescue.storage import mover_calls
from rdzv.rescue.storage.errands import Errand
from rdzv.rescue.storage.mover_calls import FRAME, Envelope, Reply
from rdzv.rescue.storage.places.place import may_pass
from rdzv.state.errors import Refused, reason

log = logging.getLogger("rdzv.mover")

FDS_MAX = 32


class Call:
    """One call that is being executed. Its descriptors are closed after the reply."""

    def __init__(self, line: socket.socket, fds: list[int]) -> None:
        self.fds = fds
        self.progress: Callable[[], int] = lambda: self._count  # a call that waits for others may report theirs
        self._line = line
        self._count = 0

    def note_progress(self) -> None:
        """Raises Refused if the caller has gone."""
        self._count += 1
        poll = select.poll()
        poll.register(self._line, select.POLLHUP)
        if poll.poll(0):
            raise Refused("its caller has ended")


def serve(
    door: socket.socket, execute: Callable[[Envelope, Call], object], take: Callable[[list[Errand]], None]
) -> None:
    """Return when the launcher and all its workers have closed the door. Errands are taken before any later call."""
    while True:
        data, fds, _, _ = socket.recv_fds(door, 1, FDS_MAX)
        if not data:
            return
        if fds and data == mover_calls.ERRANDS:
            with open(fds[0], "rb") as file:
                file.seek(0)
                take(msgpack.decode(file.read(), type=list[Errand]))
        elif fds:
            threading.Thread(target=_attend, args=(fds[0], fds[1:], execute), daemon=True).start()


def _attend(line_fd: int, fds: list[int], execute: Callable[[Envelope, Call], object]) -> None:
    try:
        with socket.socket(fileno=line_fd) as line, ThreadPoolExecutor(1) as thread:
            envelope = msgpack.decode(mover_calls.receive(line), type=Envelope)
            line.settimeout(None)
            call = Call(line, fds)
            reply = thread.submit(_reply, envelope, call, execute)
            while wait([reply], mover_calls.BEAT_S).not_done:
                line.sendall(FRAME.pack(0, call.progress()))
            data = msgpack.encode(reply.result())
            line.sendall(FRAME.pack(len(data), 0) + data)
    except OSError as error:
        log.debug("a caller has gone: %s", error)
    finally:
        for fd in fds:
            os.close(fd)


def _reply(envelope: Envelope, call: Call, execute: Callable[[Envelope, Call], object]) -> Reply:
    try:
        call.note_progress()  # it may have waited in the door for a mover that has died
        return Reply(Raw(msgpack.encode(execute(envelope, call))))
    except Exception as error:  # the caller must learn of any failure
        is_expected = isinstance(error, Refused | OSError)
        log.debug("%s has failed: %s", type(envelope.request).__name__, reason(error), exc_info=not is_expected)
        problem = reason(error).encode(errors="replace").decode() or "it has failed"
        return Reply(Raw(msgpack.encode(None)), problem, may_pass(error))
