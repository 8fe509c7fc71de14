"""Remember a value from the moment at which a script hands work to a thread, or to a pool of threads."""

from __future__ import annotations

import contextlib
import functools
import threading
from collections.abc import Callable
from typing import Any
from weakref import WeakKeyDictionary

from rdzv.compat import frames

_POOLS = "concurrent.futures.thread"
_stamps: WeakKeyDictionary[object, Any] = WeakKeyDictionary()  # by thread or future


@functools.cache
def follow(stamp: Callable[[], object]) -> None:
    """Call `stamp` at each later hand-over. The work itself runs as before, with no further frame."""
    try:
        from concurrent.futures import ThreadPoolExecutor
    except RuntimeError:  # the main thread has ended, and another one trains
        return
    stock_start = threading.Thread.start
    stock_submit: Callable[..., Any] = ThreadPoolExecutor.submit

    @functools.wraps(stock_start)
    def start(thread: threading.Thread) -> None:
        with contextlib.suppress(TypeError):  # a subclass may have no hash
            _stamps[thread] = stamp()
        stock_start(thread)

    @functools.wraps(stock_submit)
    def submit(pool: ThreadPoolExecutor, /, *args: Any, **named: Any) -> Any:
        value = stamp()
        _stamps[future := stock_submit(pool, *args, **named)] = value
        return future

    threading.Thread.start = start  # type: ignore[method-assign, assignment]
    ThreadPoolExecutor.submit = submit  # type: ignore[method-assign, assignment]


def of_this_work() -> tuple[object, Any]:
    """Return the future or the thread that the caller runs in, and its stamp or None."""
    work: object = threading.current_thread()
    for frame in frames.stack():
        if frames.function_of(frame) == "run" and frames.module_of(frame) == _POOLS:
            work = getattr(frames.copy_of_locals(frame).get("self"), "future", work)
    with contextlib.suppress(TypeError):
        return work, _stamps.get(work)
    return work, None


def function_of(thread: threading.Thread) -> object:
    """Return the function that a thread is about to run, or else its class."""
    return vars(thread).get("_target") or type(thread)
