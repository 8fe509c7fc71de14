"""Run blocking calls with a time limit: name lookups, and files on network file systems."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable
from typing import TypeVar

from rendezvousd.common import aio

T = TypeVar("T")

SLOW_S = 3.0  # a longer call is worth a line
SLOW_AGAIN_S = 60.0


async def run_blocking(call: Callable[[], T], *, within_s: float | None) -> T:
    """Return the result of `call`, or raise its exception, without blocking the loop. Raises TimeoutError after
    `within_s`. None: no limit.

    The call runs in its own daemon thread and not in the loop's executor. Threads of an executor are joined at exit, so
    a call that hangs in the kernel would keep the process alive.
    """
    loop = asyncio.get_running_loop()
    future: asyncio.Future[T] = loop.create_future()

    def settle(result: T | None, error: BaseException | None) -> None:
        if future.done():
            return
        if error is not None:
            future.set_exception(error)
        else:
            future.set_result(result)  # type: ignore[arg-type]  # T may itself be optional

    def run() -> None:
        result, error = None, None
        try:
            result = call()
        except BaseException as raised:  # noqa: BLE001  # the awaiting task raises it
            error = raised
        with contextlib.suppress(RuntimeError):  # the loop was closed in the meantime
            loop.call_soon_threadsafe(settle, result, error)

    try:
        threading.Thread(target=run, name="aside", daemon=True).start()
    except RuntimeError:  # a limit on threads is reached. Most calls take a millisecond, and the job must go on
        run()
    async with aio.timeout(within_s):
        return await future


async def run_slow(call: Callable[[], T], *, slow: Callable[[], None]) -> T:
    """Return the result of `call`, or raise its exception, without a time limit. `slow` is called after SLOW_S, and
    then every SLOW_AGAIN_S."""
    running = asyncio.ensure_future(run_blocking(call, within_s=None))
    timeout_s = SLOW_S
    try:
        while not (await asyncio.wait({running}, timeout=timeout_s))[0]:
            slow()
            timeout_s = SLOW_AGAIN_S
        return running.result()
    finally:
        running.cancel()
