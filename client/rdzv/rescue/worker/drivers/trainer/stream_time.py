"""Measure for how long a resume would read the streams of a trainer again."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from typing import Any

from torch.utils.data import IterableDataset

from rdzv.compat import loader_private
from rdzv.rescue.worker.data import reading_time
from rdzv.rescue.worker.data.reading_time import ReadingTime
from rdzv.rescue.worker.run import Run


class StreamTime:
    """It times torch's own iterators. A framework's fetch may also wait for the GPU, or for other ranks."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._times: dict[int, ReadingTime] = {}  # of the present iteration, by the id of the stream
        self._stack = ExitStack()
        reading_time.restart_s()

    def follow(self, loaders: Iterable[Any]) -> None:
        """Time the streams of these loaders in the place of earlier ones. The trainer does not restore them."""
        self.close()
        for loader in loaders:
            if isinstance(data := loader.dataset, IterableDataset):
                self._times[id(data)] = ReadingTime()
        if self._times:
            self._stack.callback(loader_private.around_next(self._next).undo_if_last)

    def close(self) -> None:
        self._stack.close()
        self._times = {}

    def _next(self, stock: Callable[[Any], Any], batches: Any) -> Any:
        key = id(loader_private.data_of(batches))
        if key not in self._times:
            return stock(batches)
        if not loader_private.yielded(batches):  # any resume waits for the first batch
            self._times[key] = ReadingTime()
            return stock(batches)
        began_at = time.monotonic()
        batch = stock(batches)
        own = self._times[key]
        own.waited_s += time.monotonic() - began_at
        if own.is_due and self._run.store is not None:
            own.poll(loader_private.process_ids(batches))
            seconds = sum(stream.seconds for stream in self._times.values())
            self._run.store.note_reading(seconds)
            reading_time.name_if_long({"the trainer's stream": seconds}, self._run.record, reading_time.FOR_TRAINER)
        return batch
