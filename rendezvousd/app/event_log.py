"""The events of all jobs in a file, one JSON object on each line (--event-log).

A thread writes the file, so a slow or full disk never delays the daemon.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import queue
import threading
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec

from rendezvousd.common.redaction import without_secrets
from rendezvousd.config.load import ConfigError
from rendezvousd.engine.history import Recorded
from rendezvousd.engine.leader_gate import LeaderGate

log = logging.getLogger("rendezvousd.event_log")

VERSION = 1  # in each line; a line without one has version 1. New keys and kinds do not raise it.
WAITING_MAX = 10_000  # events that wait for the disk; newer ones are dropped
RETRY_S = 1.0  # after a write that failed
CLOSE_S = 0.5  # for the last events when the daemon ends


class EventLog:
    """Appends events to a file. If the file was moved or removed, as logrotate does, it is created again."""

    def __init__(self, path: Path) -> None:
        """Raises OSError if the file cannot be written."""
        self._path = path
        self._waiting: queue.Queue[bytes | None] = queue.Queue(WAITING_MAX)
        self._closing = threading.Event()
        self._dropped = 0
        self._troubled = False
        self._file = self._open()
        self._thread = threading.Thread(target=self._write_all, name="event log", daemon=True)
        self._thread.start()

    def record(self, recorded: Recorded) -> None:
        """Write an event, later."""
        try:
            self._waiting.put_nowait(line(recorded))
        except queue.Full:
            if self._dropped == 0:
                log.warning("the disk of the event log %s is too slow or full; events are dropped", self._path)
            self._dropped += 1

    def close(self) -> None:
        """Write what is left, but do not wait for a slow disk."""
        self._closing.set()
        with contextlib.suppress(queue.Full):
            self._waiting.put_nowait(None)
        self._thread.join(CLOSE_S)

    def _write_all(self) -> None:
        """Write events until the log is closed. Runs in the thread."""
        while (data := self._waiting.get()) is not None:
            rest = data
            while rest:
                try:
                    if self._was_moved():
                        rest = data  # no line is in two files
                    rest = rest[os.write(self._file, rest) :]
                except OSError as error:
                    self._failed(error)
                    if self._closing.wait(RETRY_S):
                        return
            self._worked()

    def _failed(self, error: OSError) -> None:
        if not self._troubled:
            log.warning("cannot write the event log %s: %s; tries again", self._path, error.strerror)
        self._troubled = True

    def _worked(self) -> None:
        if self._dropped and self._waiting.empty():
            log.warning("%d events are missing in the event log %s", self._dropped, self._path)
            self._dropped = 0
        self._troubled = False

    def _open(self) -> int:
        # without O_NONBLOCK, a FIFO that no process reads would stop the daemon here
        return os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NONBLOCK | os.O_CLOEXEC, 0o644)

    def _was_moved(self) -> bool:
        """Return whether the file was moved or removed. If so, it is created again. Raises OSError."""
        try:
            if os.path.samestat(os.stat(self._path), os.fstat(self._file)):
                return False
        except FileNotFoundError:
            pass
        old, self._file = self._file, self._open()
        os.close(old)
        return True


def line(recorded: Recorded) -> bytes:
    """Return an event as a line of JSON."""
    event = recorded.event
    fields = {
        "job": recorded.run_id,
        "job_uid": recorded.job_uid,
        "seq": recorded.seq,
        "unix_s": round(recorded.unix_s, 3),
        "kind": event.kind.value.replace(" ", "-"),
        "text": without_secrets(event.text),
        "round": event.round,
        "node": event.node,
        "by": event.by,
        "cause": "" if event.cause is None else event.cause.value.replace(" ", "-"),
        "restarts_used": event.restarts_used,
        "version": VERSION,
    }
    return msgspec.json.encode(fields) + b"\n"


@contextlib.asynccontextmanager
async def logging_events(path: str, leader_gate: LeaderGate) -> AsyncIterator[None]:
    """Write the events of all jobs to this file in this scope. Raises ConfigError."""
    if not path:
        yield
        return
    try:
        event_log = EventLog(Path(path))
    except OSError as error:
        raise ConfigError(f"--event-log={path}: cannot write there: {error.strerror}") from error
    leader_gate.on_open.append(lambda engine: engine.history.on_event.append(event_log.record))
    try:
        yield
    finally:
        await asyncio.to_thread(event_log.close)
