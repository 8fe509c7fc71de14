"""The asyncio of Python 3.11, also on 3.10. All programs take these names from here.

On every version, `timeout` raises the built-in TimeoutError. On 3.10, `asyncio.wait_for` raises another class.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Coroutine
from typing import Any, TypeVar

if sys.version_info >= (3, 11):
    from asyncio import Runner, TaskGroup, timeout, timeout_at
    from builtins import BaseExceptionGroup
else:
    from exceptiongroup import BaseExceptionGroup
    from taskgroup import Runner, TaskGroup, timeout, timeout_at

__all__ = [
    "BaseExceptionGroup",
    "Runner",
    "TaskGroup",
    "is_cancelling",
    "leaves",
    "run",
    "timeout",
    "timeout_at",
    "wait_for",
]

T = TypeVar("T")


def run(main: Coroutine[Any, Any, T]) -> T:
    """Run `main` in a new event loop, and return its result."""
    with Runner() as runner:
        return runner.run(main)


def is_cancelling() -> bool:
    """Return whether the current task was asked to cancel. On 3.10, the loop must come from `run` or `Runner`."""
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0  # type: ignore[attr-defined]


def leaves(error: BaseException) -> list[BaseException]:
    """Return the exceptions in a group and its subgroups, or the exception itself if it is no group."""
    if isinstance(error, BaseExceptionGroup):
        return [leaf for inner in error.exceptions for leaf in leaves(inner)]
    return [error]


async def wait_for(awaitable: Awaitable[T], within_s: float | None) -> T:
    """Return the result of `awaitable`. Cancels it and raises TimeoutError after `within_s`."""
    async with timeout(within_s):
        return await awaitable
