"""The CPU time that the caller allows for comparisons of large data. Each thread has its own allowance."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_until: ContextVar[float] = ContextVar("until", default=math.inf)


@contextmanager
def within(seconds: float) -> Iterator[None]:
    """Allow this much from now on. Without such a block, audits and first readings are whole."""
    token = _until.set(time.thread_time() + seconds)
    try:
        yield
    finally:
        _until.reset(token)


def is_limited() -> bool:
    return _until.get() < math.inf


def share(fraction: float = 0.5) -> Callable[[], bool]:
    """Return a function that is true until this fraction of the remaining time is used. Later data needs the rest."""
    if not is_limited():
        return lambda: True
    now = time.thread_time()
    until = now + fraction * (_until.get() - now)
    return lambda: time.thread_time() < until
