"""What another thread of this process runs, and whether it waits."""

from __future__ import annotations

import threading
from enum import Enum, auto
from itertools import islice

from rdzv.compat import frames


class Activity(Enum):
    WORKS = auto()
    WAITS = auto()  # for a lock or a task, which may have come just now
    RESTS = auto()  # it has ended, or its queue is full


def module_of(thread: threading.Thread) -> str:
    """Return the module of the function that a thread runs."""
    target = getattr(thread, "_target", None) or thread.run
    return str(getattr(getattr(target, "func", target), "__module__", ""))


def activity_of(thread: threading.Thread) -> Activity:
    frame = frames.of_threads().get(thread.ident or 0)
    if frame is None or not thread.is_alive():
        return Activity.RESTS
    stack = list(islice(frames.stack(frame), 2))
    calls = [f"{frames.module_of(frame)}.{frames.function_of(frame)}" for frame in stack]
    if calls == ["threading.wait", "queue.put"]:
        return Activity.RESTS if frames.locals_of(stack[1])["self"].full() else Activity.WORKS
    return Activity.WAITS if calls[0] in ("threading.wait", "concurrent.futures.thread._worker") else Activity.WORKS
