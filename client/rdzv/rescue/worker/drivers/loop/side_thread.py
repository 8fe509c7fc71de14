"""The thread that talks to the other ranks, and the lock by which an update waits for its work but never for theirs."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from typing import Any, TypeVar

T = TypeVar("T")


class SideThread:
    """Runs calls in their order. It holds `turn` meanwhile, except while it is `away` for another rank."""

    def __init__(self) -> None:
        self.turn = threading.Condition()
        self.is_ending = False
        self._calls: queue.SimpleQueue[tuple[Future[Any], Callable[[], Any]] | None] = queue.SimpleQueue()
        self._submitted = 0
        self._finished = 0
        self._has_answer: Callable[[], bool] | None = None  # while it is away
        self._thread = threading.Thread(target=self._run, name="rdzv-points", daemon=True)
        self._thread.start()

    @property
    def is_idle(self) -> bool:
        return self._finished == self._submitted

    def submit(self, call: Callable[[], T]) -> Future[T]:
        """Only the training thread calls this."""
        result = Future[T]()
        self._submitted += 1
        self._calls.put((result, call))
        return result

    @contextmanager
    def away(self, has_answer: Callable[[], bool] = lambda: False) -> Iterator[None]:
        """Give the turn up for a block that may wait for another rank. In any other thread, this does nothing."""
        if threading.current_thread() is not self._thread:
            yield
            return
        self._has_answer = has_answer
        self.turn.notify_all()
        self.turn.release()
        try:
            yield
        finally:
            self.turn.acquire()
            self._has_answer = None

    @contextmanager
    def settled(self) -> Iterator[None]:
        """Hold the turn, once the thread has done all that it can without another rank.

        Without this wait, short steps would stay ahead of the thread, which shares the interpreter with them.
        """
        with self.turn:
            self.turn.wait_for(self._is_settled)
            yield

    def wait(self, seconds: float, *, for_others: bool) -> None:
        """Wait at most this long for the thread's own work, or also for its exchanges."""
        if self.turn.acquire(timeout=seconds):
            try:
                self.turn.wait_for(lambda: self.is_idle if for_others else self._is_settled(), seconds)
            finally:
                self.turn.release()

    def end(self, seconds: float) -> None:
        self.is_ending = True
        self._calls.put(None)
        self._thread.join(seconds)

    def _is_settled(self) -> bool:
        is_blocked = self._has_answer is not None and not self._has_answer()
        return self.is_idle or is_blocked or self.is_ending

    def _run(self) -> None:
        while (job := self._calls.get()) is not None and not self.is_ending:
            with self.turn:
                try:
                    job[0].set_result(job[1]())
                except Exception as error:  # noqa: BLE001  the caller gets it
                    job[0].set_exception(error)
                del job  # it has the tensors of a training
                self._finished += 1
                self.turn.notify_all()
