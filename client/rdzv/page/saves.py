"""Notify the launcher of this worker's saves and loads, and pause where it is about to stop the worker.

The news are lines of JSON in a named pipe beside the page, so any thread and any forked child can send them. A send
never waits: if the pipe is full, the line is lost. A part of the pipe is reserved for the lines that must arrive, such
as the end of a call that the launcher knows. rdzv.api.checkpoints.observer finds the news, and
rdzv.node.launcher.watch.saves reads them.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import sys
import termios
import time
from collections.abc import Callable

from rdzv.page import optimizers
from rdzv.page.layout import NEWS, Word, mark_of
from rdzv.page.mine import Page

LINE_BYTES = 4096  # a longer write to a pipe could mix with another one
PAUSE_S = 5.0  # at most. The stop comes within milliseconds, or has been put off
GATE_S = 3600.0  # at most, before a save that comes after a stop. That stop may wait for the save of another worker
NAP_S = 0.002
RESERVED = 0.25  # of the pipe


def send(page: Page, kind: str, *, must_arrive: bool = False, **fields: object) -> bool:
    """Send one piece of news, and return whether it was sent. rdzv.node.agent.work.save_watch has the kinds and
    fields."""
    line = json.dumps({"kind": kind, "mark": mark_of(page.words), **fields}).encode() + b"\n"
    if len(line) > LINE_BYTES:
        return False
    with contextlib.suppress(OSError):
        # The script may close descriptors that it does not know. With a reader of our own, there is no SIGPIPE.
        fd = os.open(page.path + NEWS, os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
        try:
            return (must_arrive or _has_room(fd)) and os.write(fd, line) > 0
        finally:
            os.close(fd)
    return False


def _has_room(fd: int) -> bool:
    unread_bytes = int.from_bytes(fcntl.ioctl(fd, termios.FIONREAD, bytes(4)), sys.byteorder)
    return not unread_bytes or unread_bytes < (1 - RESERVED) * fcntl.fcntl(fd, fcntl.F_GETPIPE_SZ)


def begin(page: Page, call: str, mark: int, **fields: object) -> bool:
    """Announce a call that writes, and return whether that was sent. It waits while the launcher is about to signal
    this worker. `mark`: the step whose state it saves.

    A worker sends first, and then reads the gate. The launcher closes the gate first, and then reads the news. So at
    least one of them sees the other.
    """
    optimizers.COUNTS.finish()  # the last update may have been skipped
    words = page.words
    words[Word.HAS_WRITTEN] = 1
    fields = {"call": call, "mark": mark, "step": words[Word.STEP], **fields}
    is_sent = send(page, "begin", must_arrive=False, **fields)
    if not _is_gate_closed(words, mark):
        return is_sent
    send(page, "cancel", must_arrive=is_sent, call=call)
    _pause(lambda: _is_gate_closed(words, mark), GATE_S)
    return send(page, "begin", must_arrive=False, **fields)


def _is_gate_closed(words: memoryview[int], mark: int) -> bool:
    return bool(words[Word.SAVE_GATE]) or 0 < words[Word.GATE_MARK] <= mark


def after_step(page: Page) -> None:
    """Note the first step after a save. If a stop waits for that save, a further step would only be repeated."""
    words = page.words
    words[Word.HAS_WRITTEN] = 0
    send(page, "step")
    mark = mark_of(words)
    _pause(lambda: bool(words[Word.HOLD]) and words[Word.RELEASED] < mark)


def _pause(goes_on: Callable[[], bool], within_s: float = PAUSE_S) -> None:
    until = time.monotonic() + within_s
    while goes_on() and time.monotonic() < until:
        time.sleep(NAP_S)
