"""Let ranks wait for each other's transfers in many short collectives. It needs no torch."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

BEAT_S = 1.0


class _Votes(threading.local):
    is_any_busy: Callable[[bool], bool] | None = None
    due_at = 0.0
    error: Exception | None = None  # of a collective


_votes = _Votes()


@contextmanager
def voting(is_any_busy: Callable[[bool], bool]) -> Iterator[None]:
    """End this block when it has ended on all ranks. It must make no collective, and call `beat` while it waits.

    `is_any_busy` is a collective that returns whether its argument is true on any rank.

    Rule "Short votes": A rank that waits for a transfer votes "busy" once a second, and the others repeat their vote
    until no rank is busy.
    Why: One long collective would reach the timeout of the script's group, and fail a healthy job.
    Checked in tests/rescue/unit/worker/stores/test_waiting.py.
    """
    _votes.is_any_busy = is_any_busy
    _votes.due_at = time.monotonic() + BEAT_S
    try:
        yield
    except Exception:
        _await_others(is_any_busy)
        raise
    else:
        _await_others(is_any_busy)
    finally:
        _votes.is_any_busy = None
        _votes.error = None


def beat() -> None:
    """Vote "busy" if that is due. Outside of `voting`, and in other threads, this does nothing."""
    if _votes.is_any_busy is None or _votes.error is not None or time.monotonic() < _votes.due_at:
        return
    try:
        _votes.is_any_busy(True)
    except Exception as error:
        _votes.error = error  # the block may take it for an error of its transfer
        raise
    _votes.due_at = time.monotonic() + BEAT_S


def join(thread: threading.Thread, *, gives_up: Callable[[], bool] | None = None) -> None:
    """Wait until a thread has ended, or until `gives_up` returns True."""
    while thread.is_alive() and not (gives_up is not None and gives_up()):
        beat()
        thread.join(BEAT_S)


def _await_others(is_any_busy: Callable[[bool], bool]) -> None:
    if _votes.error is not None:
        raise _votes.error
    while is_any_busy(False):
        pass
