"""Take a census of a data set and its collator around each load of a batch, in the process that loads it.

A loader's process leaves it in a file, so that a rescue finds the indexes and the batches unchanged.
"""

from __future__ import annotations

import functools
import inspect
import json
import math
import os
import zlib
from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from pathlib import Path
from typing import Any

from torch.utils.data import IterableDataset, dataloader
from torch.utils.data._utils import fetch

from rdzv.rescue.check.sketches import Sketch
from rdzv.rescue.rehearsal.census import census, census_of_data
from rdzv.rescue.rehearsal.records import LoadRecord


def watch(
    folder: Path, deliver: Callable[[LoadRecord], None], aside: Callable[[], AbstractContextManager[object]]
) -> None:
    """Call `deliver` for each batch that any DataLoader returns. A census in this process runs inside `aside`."""
    kind, counts = dataloader._BaseDataLoaderIter, Counter[int]()
    stock, reader = kind.__next__, _reader()

    def next_batch(batches: Any) -> object:
        load, workers = LoadRecord(), vars(batches).get("_workers", ())
        reader.asked[data := id(batches._dataset)] = batches._collate_fn, functools.partial(_fill, load)
        try:
            batch = stock(batches)
        finally:
            reader.asked.pop(data, None)
        with aside():
            for path in filter(Path.exists, (folder / f"{it.pid}-{batches._rcvd_idx - 1}" for it in workers)):
                _fill(load, *json.loads(path.read_bytes()))
                path.unlink()
            load.loader, load.processes = workers[0].pid if workers else data, len(workers)
            load.number = counts[load.loader] = counts[load.loader] + 1
            with suppress(Exception):  # a stream has no length
                load.last = len(batches) if workers and not batches._persistent_workers else math.inf
        deliver(load)
        return batch

    kind.__next__, reader.aside = next_batch, aside
    kind._worker_init_fn = property(  # an iterator sets this and starts its processes in the same call
        lambda batches: functools.partial(_begin_process, folder, vars(batches)["_worker_init_fn"]),
        lambda batches, function: vars(batches).update(_worker_init_fn=function),
    )


def _fill(load: LoadRecord, key: str, *both: dict[str, Any]) -> None:
    load.key = key
    load.before, load.after = ({name: Sketch(*it) for name, it in part.items()} for part in both)


def _begin_process(folder: Path, own: Callable[[int], None] | None, number: int) -> None:
    """Stands for `worker_init_fn`, which also reaches a process that is not forked."""
    [loop, *_] = [it.frame for it in inspect.stack(0) if it.function == "_worker_loop"]

    def write(*record: object) -> None:
        with suppress(OSError):  # the rehearsal is over
            (folder / f"{os.getpid()}-{loop.f_locals['idx']}").write_text(json.dumps(record))

    _reader().asked = {id(loop.f_locals["dataset"]): (loop.f_locals["collate_fn"], write)}
    if own is not None:
        own(number)


class _LoadCensus:
    """Wraps each load of this process. A rescue may load other samples first, so the last load for a batch counts."""

    def __init__(self) -> None:
        self.asked: dict[int, tuple[object, Callable[..., None]]] = {}  # by data set: its collator, and what to call
        self.aside: Callable[[], AbstractContextManager[object]] = nullcontext
        for kind in (fetch._MapDatasetFetcher, fetch._IterableDatasetFetcher):
            kind.fetch = lambda fetcher, indexes, stock=kind.fetch: self._load(stock, fetcher, indexes)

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
