"""The CPU time that the caller allows for comparisons of large data. Each thread has its own allowance."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import NamedTuple

from rdzv.state.clock import work_time


class _Allowance(NamedTuple):
    until: float = math.inf
    may_exceed: bool = False


_present: ContextVar[_Allowance] = ContextVar("allowance", default=_Allowance())  # noqa: B039  it cannot change
_excess_s: ContextVar[float] = ContextVar("excess", default=0.0)


@contextmanager
def within(seconds: float | None, *, may_exceed: bool = False) -> Iterator[None]:
    """Allow this much from now on. With None, and without such a block, audits and first readings are whole.
    `may_exceed`: they are whole too, and `take_excess` returns what that has cost."""
    token = _present.set(_Allowance(math.inf if seconds is None else work_time() + seconds, may_exceed))
    try:
        yield
    finally:
        _present.reset(token)


def is_limited() -> bool:
    return _present.get().until < math.inf


def share(fraction: float = 0.5) -> Callable[[], bool]:
    """Return a function that is true until this fraction of the remaining time is used. Later data needs the rest."""
    if not is_limited():
        return lambda: True
    now, (end, may_exceed) = work_time(), _present.get()
    until = now + fraction * max(0, end - now)

    def has_time() -> bool:
        nonlocal until
        if (excess_s := work_time() - until) > 0 and may_exceed:
            until += excess_s
            _excess_s.set(_excess_s.get() + excess_s)
        return excess_s < 0 or may_exceed

    return has_time


def take_excess() -> float:
    found = _excess_s.get()
    _excess_s.set(0.0)
    return found
