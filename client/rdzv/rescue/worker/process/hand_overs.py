"""Follow the work that a training hands to a thread, as far as that work writes a file.

The saved step has the effects of the hand-over, such as a new best loss, so a resume does not repeat it. If the round
ends before the thread does, its file is lost.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import Any

from rdzv.compat import hand_over
from rdzv.rescue.worker.process import openers
from rdzv.rescue.worker.process.later_files import LaterFiles
from rdzv.rescue.worker.torch_hooks import TorchHooks


@dataclass(eq=False)
class Task:
    step: int  # at its hand-over
    function: str  # its name


class HandOvers:
    """A task counts from its first write. If its function has written before, it counts from its hand-over."""

    def __init__(self, later: LaterFiles, step: Callable[[], int]) -> None:
        self._later = later
        self._step = step
        self._running: dict[int, Task] = {}  # by thread
        self._last_files: dict[str, str] = {}  # by function

    def follow(self, hooks: TorchHooks) -> None:
        hooks.replace(ThreadPoolExecutor, "submit", self._submit)
        hooks.before(threading.Thread, "start", self._before_start)
        hooks.stack.callback(setattr, self, "_step", int)  # it has the model

    @property
    def is_in_task(self) -> bool:
        return threading.get_ident() in self._running

    def note_write(self, path: str) -> None:
        """Call this in a task, before it writes a file."""
        task = self._running[threading.get_ident()]
        self._last_files[task.function] = path
        self._later.note_unfinished(task, path, task.step)

    def _submit(self, stock: Callable[..., Any], pool: Any, function: Any, /, *args: Any, **named: Any) -> Any:
        if not openers.may_hand_over():
            return stock(pool, function, *args, **named)
        task = self._hand_over(function)
        future = stock(pool, partial(self._run, task, function), *args, **named)
        future.add_done_callback(lambda _: self._later.note_finished(task))  # also if it is cancelled
        return future

    def _before_start(self, thread: threading.Thread) -> None:
        if not openers.may_hand_over():
            return
        task, stock = self._hand_over(hand_over.function_of(thread)), thread.run

        def run() -> None:
            vars(thread).pop("run")
            try:
                self._run(task, stock)
            finally:
                self._later.note_finished(task)

        vars(thread)["run"] = run

    def _hand_over(self, function: Any) -> Task:
        task = Task(self._step(), getattr(getattr(function, "func", function), "__qualname__", ""))
        if path := self._last_files.get(task.function):
            self._later.note_unfinished(task, path, task.step)
        return task

    def _run(self, task: Task, function: Callable[..., Any], /, *args: Any, **named: Any) -> Any:
        self._running[threading.get_ident()] = task
        try:
            return function(*args, **named)
        finally:
            del self._running[threading.get_ident()]
