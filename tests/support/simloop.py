"""An event loop whose clock jumps: it runs hours of timeouts in milliseconds, in the same way every time.

When no task can run, an event loop lets its selector sleep until the next timer. This one moves its clock to that
instant. If there is no timer, it reports a deadlock.
"""

from __future__ import annotations

import asyncio
import selectors
from collections.abc import Coroutine
from typing import Any, TypeVar

from rendezvousd.common import aio

T = TypeVar("T")


class _JumpingSelector(selectors.SelectSelector):
    now = 0.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout is None:
            raise AssertionError("deadlock: every task waits and no timer is set")
        self.now += max(timeout, 0.0)
        return []


class SimLoop(asyncio.SelectorEventLoop):
    """`time` returns simulated seconds. `stall` lets time pass in which this loop does not run."""

    def __init__(self) -> None:
        self._jumping = _JumpingSelector()
        super().__init__(self._jumping)

    def time(self) -> float:
        return self._jumping.now

    def stall(self, seconds: float) -> None:
        self._jumping.now += seconds


def simulate(main: Coroutine[Any, Any, T]) -> T:
    """Run `main` to its end on a new loop."""
    with aio.Runner(loop_factory=SimLoop) as runner:
        return runner.run(main)
