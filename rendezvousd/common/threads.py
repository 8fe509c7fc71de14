"""Pass the result of a call to another thread."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import TypeVar

T = TypeVar("T")


def in_thread(call: Callable[[], T], name: str) -> Future[T]:
    """Start a call that may hang. An executor's thread would keep the process alive, and this one does not."""
    result = Future[T]()
    threading.Thread(target=settle, args=(result, call), name=name, daemon=True).start()
    return result


def settle(result: Future[T], call: Callable[[], T]) -> None:
    """Run a call, and give `result` its value or its exception."""
    try:
        result.set_result(call())
    except Exception as error:  # noqa: BLE001  the reader of the result raises it
        result.set_exception(error)
