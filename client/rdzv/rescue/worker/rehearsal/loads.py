"""Take a census of a data set and its collator around each load of a batch, in the process that loads it.

A loader's process leaves it in a file, so that a rescue finds the indexes and the batches unchanged.
"""

from __future__ import annotations

import functools
import json
import math
import os
import zlib
from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any

from torch.utils.data import IterableDataset

from rdzv.compat import loader_private
from rdzv.compat.swallowed import suppress
from rdzv.rehearsal.census import census, census_of_data
from rdzv.rehearsal.records import LoadRecord
from rdzv.rehearsal.sketches import Sketch


def watch(
    folder: Path, deliver: Callable[[LoadRecord], None], aside: Callable[[], AbstractContextManager[object]]
) -> None:
    """Call `deliver` for each batch that any DataLoader returns. A census in this process runs inside `aside`."""
    counts, reader = Counter[int](), _reader()

    def next_batch(stock: Callable[[Any], object], batches: Any) -> object:
        load, workers = LoadRecord(), loader_private.process_ids(batches)
        dataset, collator = loader_private.source_of(batches)
        reader.asked[data := id(dataset)] = collator, functools.partial(_fill, load)
        try:
            batch = stock(batches)
        finally:
            reader.asked.pop(data, None)
        with aside():
            names = (f"{it}-{loader_private.last_received(batches)}" for it in workers)
            for path in filter(Path.exists, map(folder.joinpath, names)):
                _fill(load, *json.loads(path.read_bytes()))
                path.unlink()
            load.loader, load.processes = workers[0] if workers else data, len(workers)
            load.number = counts[load.loader] = counts[load.loader] + 1
            with suppress(Exception):  # a stream has no length
                load.last = len(batches) if workers and not loader_private.is_persistent(batches) else math.inf
        deliver(load)
        return batch

    reader.aside = aside
    loader_private.around_next(next_batch)
    loader_private.around_process_starts(functools.partial(_begin_process, folder))


def _fill(load: LoadRecord, key: str, *both: dict[str, Any]) -> None:
    load.key = key
    load.before, load.after = ({name: Sketch(*it) for name, it in part.items()} for part in both)


def _begin_process(folder: Path, own: Callable[[int], None] | None, number: int) -> None:
    """Stands for `worker_init_fn`, which also reaches a process that is not forked."""
    dataset, collator, index = loader_private.source_of_process()

    def write(*record: object) -> None:
        with suppress(OSError):  # the rehearsal is over
            (folder / f"{os.getpid()}-{index()}").write_text(json.dumps(record))

    _reader().asked = {id(dataset): (collator, write)}
    if own is not None:
        own(number)


class _LoadCensus:
    """Wraps each load of this process. A rescue may load other samples first, so the last load for a batch counts."""

    def __init__(self) -> None:
        self.asked: dict[int, tuple[object, Callable[..., None]]] = {}  # by data set: its collator, and what to call
        self.aside: Callable[[], AbstractContextManager[object]] = nullcontext
        loader_private.around_fetches(self._load)

    def _load(self, stock: Callable[[Any, Any], object], fetcher: Any, indexes: object) -> object:
        if id(data := fetcher.dataset) not in self.asked:
            return stock(fetcher, indexes)
        collator, note = self.asked[id(data)]
        with self.aside():
            before = census_of_data(data, collator)
        batch = stock(fetcher, indexes)
        with self.aside():
            samples = ascii(census([("", batch if isinstance(data, IterableDataset) else indexes)]))
            note(f"{type(data).__name__} {zlib.crc32(samples.encode())}", before, census_of_data(data, collator))
        return batch


_reader = functools.cache(_LoadCensus)
