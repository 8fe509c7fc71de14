"""Read a source again whose threads load batches ahead of the training.

A capture has its data set at an unknown later batch, or in the middle of one. Reading again brings the data set to the
right state by itself, so the restore must leave that alone.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterable

from rdzv.compat import loader_private, thread_states
from rdzv.compat.thread_states import Activity
from rdzv.rescue.observer import OwnReading
from rdzv.state import generators, policy
from rdzv.state.generators import States

POLL_S = 0.005
QUIET_POLLS = 40  # after which a thread that waits for something unknown counts as resting
PATIENCE_S = 5.0  # for threads that never rest, beyond the time of the reading
PATIENCE_MAX_S = 60.0


def readers_among(threads: Iterable[threading.Thread]) -> list[threading.Thread]:
    """Leave out the threads of torch, of loggers and of progress bars."""
    modules = {thread: thread_states.module_of(thread) for thread in threads}
    # A thread that has ended has dropped its function.
    own = ("threading", "concurrent.futures.thread")
    return [thread for thread, module in modules.items() if module in own or not policy.is_foreign(module)]


class ReadAhead:
    """Protects the results of one reading from restores, for as long as this object lives."""

    def __init__(self, parts: Iterable[object]) -> None:
        self.drawn: set[str] = set()  # the default generators that loads in other threads use
        self.states: States = {}  # of those, at the end
        self._reading = OwnReading(parts)
        self._thread = threading.get_ident()
        self._of_thread = threading.local()
        self._began_at = time.monotonic()

    def begin(self) -> None:
        """Call this before each part of the reading, and `end` after it."""
        self._stop_watching = loader_private.around_loads(self._load)

    def end(self, threads: Iterable[threading.Thread]) -> None:
        """Wait until the threads are as far ahead as they can get, which is at least as far as in any capture."""
        now = time.monotonic()
        deadline = now + min(PATIENCE_S + now - self._began_at, PATIENCE_MAX_S)
        quiet_polls = 0
        while quiet_polls < QUIET_POLLS and time.monotonic() < deadline:
            activities = set(map(thread_states.activity_of, threads))
            if activities <= {Activity.RESTS}:
                break
            quiet_polls = 0 if Activity.WORKS in activities else quiet_polls + 1
            time.sleep(POLL_S)
        self._stop_watching()
        del self._stop_watching  # a cycle would keep the protection until a collection
        self._reading.end()
        self.states = {name: state for name, state in generators.of_host().items() if name in self.drawn}

    def _load(self, load: loader_private.Load, indexes: object) -> object:
        # The training waits for the first batch of a thread, so the draws of that one are in each capture.
        is_first = not hasattr(self._of_thread, "has_loaded")
        self._of_thread.has_loaded = True
        if is_first or threading.get_ident() == self._thread:
            return load(indexes)
        before = generators.of_host()
        batch = load(indexes)
        self.drawn.update(name for name, state in generators.of_host().items() if before.get(name, state) != state)
        return batch
