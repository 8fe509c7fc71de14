"""Notify the launcher of this worker's saves and loads, and pause where it is about to stop the worker.

The news are lines of JSON in a named pipe beside the page, so any thread and any forked child can send them. A send
never waits: if the pipe is full, the line is lost. rdzv.api.checkpoints.observer finds the news, and
rdzv.node.launcher.watch.saves reads them.
"""

from __future__ import annotations

import contextlib
import json
import os
import time
from collections.abc import Callable

from rdzv.page.layout import NEWS, Word, mark_of
from rdzv.page.mine import Page

LINE_BYTES = 4096  # a longer write to a pipe could mix with another one
PAUSE_S = 5.0  # at most. The stop comes within milliseconds, or has been put off
NAP_S = 0.002


def send(page: Page, kind: str, **fields: object) -> None:
    """Send one piece of news. rdzv.node.agent.save_watch has the kinds and the fields."""
    line = json.dumps({"kind": kind, "mark": mark_of(page.words), **fields}).encode() + b"\n"
    if len(line) > LINE_BYTES:
        return
    with contextlib.suppress(OSError):
        # The script may close descriptors that it does not know. With a reader of our own, there is no SIGPIPE.
        fd = os.open(page.path + NEWS, os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
        try:
            os.write(fd, line)
        finally:
            os.close(fd)


def begin(page: Page, call: str, **fields: object) -> None:
    """Announce a call that writes. It waits while the launcher is about to signal this worker.

    A worker sends first, and then reads the gate. The launcher closes the gate first, and then reads the news. So at
    least one of them sees the other.
    """
    words = page.words
    words[Word.HAS_WRITTEN] = 1
    send(page, "begin", call=call, step=words[Word.STEP], **fields)
    if words[Word.SAVE_GATE]:
        send(page, "cancel", call=call)
        _pause(lambda: bool(words[Word.SAVE_GATE]))
        send(page, "begin", call=call, step=words[Word.STEP], **fields)


def after_step(page: Page) -> None:
    """Note the first step after a save. If a stop waits for that save, a further step would only be repeated."""
    words = page.words
    words[Word.HAS_WRITTEN] = 0
    send(page, "step")
    mark = mark_of(words)
    _pause(lambda: bool(words[Word.HOLD]) and words[Word.RELEASED] < mark)


def _pause(goes_on: Callable[[], bool]) -> None:
    until = time.monotonic() + PAUSE_S
    while goes_on() and time.monotonic() < until:
        time.sleep(NAP_S)
