"""Blocking calls in tests that have an event loop."""

from __future__ import annotations

from collections.abc import Callable
from typing import ParamSpec, TypeVar

from rdzv.net.run_blocking import run_blocking

P = ParamSpec("P")
T = TypeVar("T")

LIMIT_S = 120.0


async def in_thread(call: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Return the result of a call that runs in its own thread. Raises TimeoutError after LIMIT_S.

    With asyncio.to_thread, a call that never returns would stop the whole test run: the loop waits for its threads when
    it closes, also after the test has failed.
    """
    return await run_blocking(lambda: call(*args, **kwargs), within_s=LIMIT_S)
