"""The private names of torch's DataLoader that a rescue uses."""

from __future__ import annotations

import inspect
import os
import threading
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cache, partial, wraps
from itertools import cycle, islice, repeat
from typing import Any, Protocol

import torch
from torch.utils.data import IterableDataset, dataloader

from rdzv.compat import frames, heap, loaded_torch, patching


class Follower(Protocol):
    def seed_of(self, processes: LoaderProcesses) -> int:
        """Return the seed of processes that are about to start."""

    def ask(self, processes: LoaderProcesses, take: Callable[[], object]) -> object:
        """Return what a process gets in the place of the indexes that `take` returns."""


def before_each_fetch(call: Callable[[Any, Any], object]) -> Callable[[], None]:
    """Call a function with the data set and the indexes of each batch that any DataLoader asks for, in its main
    process. Return a function that ends this."""
    calls = _hooks().fetches
    calls.append(call)
    return lambda: calls.remove(call)


def after_each_load(data_set: object, call: Callable[[], object]) -> Callable[[], None]:
    """Call a function after each batch that this process has made of a data set. Return what ends this."""
    _load_hooks()
    calls, process = _hooks().loads, os.getpid()
    calls.append(own := lambda it: it is data_set and process == os.getpid() and call())
    return lambda: calls.remove(own)


def follow_processes(follower: Follower) -> None:
    """Give all loaders with processes to this follower, in the place of an earlier one."""
    _hooks().follower = follower


def stop_following(follower: Follower) -> None:
    if _hooks().follower is follower:
        _hooks().follower = None


@dataclass
class _LoaderHooks:
    fetches: list[Callable[[Any, Any], object]] = field(default_factory=list)
    loads: list[Callable[[Any], object]] = field(default_factory=list)
    follower: Follower | None = None
    unwatched: int | None = None  # the id of the process that is `without_load_hooks`


@cache
def _hooks() -> _LoaderHooks:
    """The iterators of torchdata have the same base class."""
    kind, hooks = dataloader._BaseDataLoaderIter, _LoaderHooks()
    stock_begin, stock_next = kind.__init__, kind._next_index

    @cache
    def has_processes(kind: type) -> bool:
        return kind.__module__.startswith(("torch.", "torchdata.")) and "MultiProcessing" in kind.__name__

    def begin(batches: Any, loader: Any, *more: Any, **named: Any) -> None:
        stock_begin(batches, loader, *more, **named)
        if hooks.follower is not None and getattr(loader, "in_order", True):
            batches.rdzv_asked = deque(maxlen=1 + loader.num_workers * (loader.prefetch_factor or 0))
        if hooks.follower is not None and has_processes(batches.__class__):
            batches.rdzv_loader = id(loader)
            batches._base_seed = hooks.follower.seed_of(LoaderProcesses(batches))

    def next_index(batches: Any, *, is_for_follower: bool = False) -> object:
        if hooks.follower is not None and not is_for_follower and has_processes(batches.__class__):
            return hooks.follower.ask(LoaderProcesses(batches), partial(next_index, batches, is_for_follower=True))
        batches.rdzv_thread = threading.get_ident()
        indexes = stock_next(batches)
        if "rdzv_asked" in vars(batches):
            batches.rdzv_asked.append(indexes)
        for call in hooks.fetches:
            call(batches._dataset, indexes)
        return indexes

    patching.replace(kind, "__init__", begin)
    patching.replace(kind, "_next_index", next_index)
    return hooks


def index_sampler(loader: Any) -> Any:
    """Return the sampler from which a DataLoader takes the indexes of each batch."""
    return loader._index_sampler


@contextmanager
def other_sampler(loader: Any, sampler: Any) -> Iterator[None]:
    """Give this `index_sampler` to the iterations that begin in the block. Persistent processes keep it."""
    name = "sampler" if loader.batch_sampler is None else "batch_sampler"
    if loader._iterator is not None:
        loader._iterator._index_sampler = sampler
    with patching.replace(loader, name, sampler):  # a loader refuses an assignment
        yield


@contextmanager
def without_first_iterator(loader: Any) -> Iterator[None]:
    """Keep the processes that start in the block from calling `iter()` on their stream until their next epoch."""
    own = loader.worker_init_fn  # unlike a patch, it reaches processes that are not forked
    loader.worker_init_fn = partial(_skip_first_iterator, own)
    try:
        yield
    finally:
        loader.worker_init_fn = own
        if loader._iterator is not None:
            loader._iterator._worker_init_fn = own


def _skip_first_iterator(own: Callable[[int], None] | None, number: int) -> None:
    if own is not None:
        own(number)
    if isinstance(torch.utils.data.get_worker_info().dataset, IterableDataset):
        kind = torch.utils.data._utils.fetch._IterableDatasetFetcher

        def begin_empty(fetcher: Any, data: object, *_: object) -> None:
            patch.undo()
            vars(fetcher).update(dataset=data, dataset_iter=iter(()), ended=False)  # torchdata reads these

        patch = patching.replace(kind, "__init__", begin_empty)


def end_processes(loader: Any) -> None:
    """Let the next iteration of a loader start its persistent processes again."""
    if loader._iterator is not None:
        loader._iterator._shutdown_workers()
        loader._iterator = None


def may_only_count(loader: Any) -> bool:
    """Return whether this is a loader of torchdata whose stream has no state. The stream's iterator may have one."""
    is_of_torchdata = isinstance(loader, dataloader.DataLoader) and "next_iter_state" in vars(loader)
    return is_of_torchdata and isinstance(loader.dataset, IterableDataset) and not hasattr(loader.dataset, "state_dict")


def only_counts(loader: Any) -> bool:
    return may_only_count(loader) and is_stateless(loader.dataset)


def is_stateless(stream: object) -> bool:
    """Return whether neither a stream nor its iterator can have a state."""
    method = inspect.unwrap(getattr(type(stream), "__iter__", iter))
    return inspect.isgeneratorfunction(method) and not hasattr(stream, "state_dict")


def is_only_count(state: Any) -> bool:
    """Return whether this is a state of torchdata with nothing of its stream but the number of batches."""
    if type(state) is not dict:
        return False
    of_process = next(iter(state.get("_snapshot", {}).get("_worker_snapshots", {}).values()), state) or {}
    fetcher = of_process.get("fetcher_state")
    return bool(fetcher and fetcher.get("dataset_iter_state") is None and of_process.get("dataset_state") is None)


def count_in(state: dict[str, Any]) -> int:
    """Return the batches that a loader of torchdata has yielded in the iteration of this state. 0: it is unknown."""
    if "_snapshot" in state:
        return int(state["_snapshot"].get("_snapshot_step", 0) + state.get("_steps_since_snapshot", 0))
    return int(state.get("_num_yielded", 0))


def has_finished(state: dict[str, Any]) -> bool:
    return bool(state.get("_iterator_finished"))


def has_iterator(loader: object) -> bool:
    """Return whether a DataLoader keeps the iterator of its persistent processes."""
    return getattr(loader, "_iterator", None) is not None


def forget_iterator(loader: Any) -> None:
    loader._iterator = None


def starts_for_good(loader: Any) -> bool:
    """Return whether the next iteration of a DataLoader starts persistent processes."""
    return bool(loader.persistent_workers and loader.num_workers and loader._iterator is None)


def keeps_iterator(loader: Any) -> bool:
    """Return whether a subclass of DataLoader has its own iteration in an attribute."""
    own = (it for name, it in getattr(loader, "__dict__", {}).items() if name != "_iterator")
    return any(isinstance(it, dataloader._BaseDataLoaderIter) for it in own)


def around_next(function: Callable[[Callable[[Any], Any], Any], Any]) -> patching.Patch:
    """Let a function stand for `__next__` of the iterators of all DataLoaders. It gets that method, and an iterator."""
    return patching.wrap(dataloader._BaseDataLoaderIter, "__next__", function)


def after_each_batch(call: Callable[[Any, object, int | None], object]) -> None:
    """Call a function when any DataLoader has returned a batch: with its iterator, the indexes, which are None for a
    stream, and the epoch of its sampler."""

    def next_index(stock: Callable[[Any], object], batches: Any) -> object:
        ahead = batches._num_workers * (getattr(batches, "_prefetch_factor", None) or 0)
        vars(batches).setdefault("rdzv_asked", deque(maxlen=1 + ahead)).append(indexes := stock(batches))
        return indexes

    def next_batch(stock: Callable[[Any], object], batches: Any) -> object:
        batch, sampler = stock(batches), batches._index_sampler
        while not hasattr(sampler, "epoch") and (inner := {"sampler", "batch_sampler"} & set(dir(sampler))):
            sampler = getattr(sampler, min(inner))
        is_stream, epoch = isinstance(batches._dataset, dataloader.IterableDataset), getattr(sampler, "epoch", None)
        call(batches, None if is_stream else last_indexes(batches), epoch if isinstance(epoch, int) else None)
        return batch

    patching.wrap(dataloader._BaseDataLoaderIter, "_next_index", next_index)
    around_next(next_batch)


def data_of(batches: Any) -> object:
    return batches._dataset


def yielded(batches: Any) -> int:
    """Return how many batches the iterator of a DataLoader has returned."""
    return int(batches._num_yielded)


def last_indexes(batches: Any) -> object:
    """Return the indexes of the batch that an iterator has just returned. None: they are not known."""
    asked = vars(batches).get("rdzv_asked", ())
    ahead = batches._send_idx - batches._rcvd_idx if batches._num_workers else 0
    return asked[-1 - ahead] if ahead < len(asked) else None


def is_read_by_other_thread(batches: Any) -> bool:
    return vars(batches).get("rdzv_thread") not in (None, threading.get_ident())


def without_bookkeeping(attributes: dict[str, Any]) -> dict[str, Any]:
    """Return the attributes of a DataLoader without those that belong to its process."""
    own = ("_iterator", "_IterableDataset_len_called", "prefetch_factor", "timeout")
    return {name: value for name, value in attributes.items() if name not in own}


def has_indexes(value: Any) -> bool:
    """Return whether this is the iterator of a DataLoader whose data set is no stream."""
    is_of_torch = type(value).__module__ == dataloader.__name__ and hasattr(value, "__next__")
    return is_of_torch and not isinstance(value._dataset, IterableDataset)


def is_unread(batches: Any) -> bool:
    """Return whether an iterator has yet to ask its sampler."""
    return not batches._num_workers and not batches._num_yielded


def loader_of(batches: Any) -> Any:
    """Return the DataLoader of an iterator, which does not refer to it, or an equal one if it has been freed."""
    found = heap.instances_of(dataloader.DataLoader)
    alike = (it for it in found if vars(it).get("dataset") is batches._dataset and it.collate_fn is batches._collate_fn)
    sampler = batches._index_sampler
    for it in (it for it in alike if it._iterator is batches or index_sampler(it) is sampler):
        return it
    names = ("num_workers", "collate_fn", "pin_memory", "worker_init_fn", "prefetch_factor", "persistent_workers")
    options = {it: vars(batches).get(f"_{it}") for it in names}
    options |= {"batch_sampler": sampler} if batches._auto_collation else {"sampler": sampler, "batch_size": None}
    options["generator"] = getattr(getattr(sampler, "sampler", sampler), "generator", None)
    return dataloader.DataLoader(batches._dataset, **options)


def begin_in(batches: Any, loader: Any) -> None:
    """Begin an iteration of a loader in one of its older iterators."""
    if loader._iterator is batches:
        batches._reset(loader)
        return
    if batches._num_workers:
        batches._shutdown_workers()
    vars(batches).clear()
    batches.__init__(loader)
    loader._iterator = batches if starts_for_good(loader) else None


def pass_over(batches: Any, count: int) -> None:
    """Count batches that the sampler of this iterator leaves out."""
    batches._num_yielded += count


def repeat_first(batches: Any, count: int, after_load: Callable[[], object]) -> None:
    """Let the iterator of a DataLoader return its first batch `count` times."""

    def first() -> Iterator[Any]:
        batch = type(batches)._next_data(batches)
        after_load()
        yield from repeat(batch, count - 1)
        patch.undo()
        yield batch

    vars(batches).pop("_next_data", None)  # of an iteration that has not ended
    patch = patching.replace(batches, "_next_data", first().__next__)


class LoaderProcesses:
    """The processes of a DataLoader's iterator. It does not keep them alive."""

    def __init__(self, batches: Any) -> None:
        self._batches: Callable[[], Any] = weakref.ref(batches)
        self._token = vars(batches).setdefault("rdzv_token", object())  # `begin_in` drops it
        self.data: object = batches._dataset
        self.count, self.seed = int(batches._num_workers), int(batches._base_seed)
        self.loader: int | None = vars(batches).get("rdzv_loader")  # its id
        self.has_state = hasattr(batches, "state_dict") and not is_stateless(self.data)
        self.is_persistent = bool(batches._persistent_workers)

    @property
    def id(self) -> int:
        return int(self._batches()._workers[0].pid)

    @property
    def are_alive(self) -> bool:
        return getattr(batches := self._batches(), "rdzv_token", None) is self._token and not batches._shutdown

    @property
    def capacity(self) -> int:
        """The most batches that can be `outstanding`."""
        return int(self._batches()._prefetch_factor * self.count)

    @property
    def asked(self) -> int:
        """The batches of the present iteration that they were asked for."""
        return int(self._batches()._send_idx)

    @property
    def number(self) -> int:
        """That of the batch whose indexes were just taken, with those that torchdata or the sampler has skipped."""
        return int(vars(self._batches()).get("_sampler_iter_yielded", self.asked + 1) + (self.skipped or 0))

    @property
    def skipped(self) -> int | None:
        """The batches that the sampler has left out so far. None: it does not count them."""
        return it if type(it := getattr(self._batches()._index_sampler, "skip_batches", None)) is int else None

    @property
    def outstanding(self) -> int:
        """Those of them that the iterator has not returned."""
        return 0 if (batches := self._batches()) is None else int(batches._send_idx - batches._rcvd_idx)

    def turn(self, wanted: int | None) -> int:
        """Return the number of the process that gets the next batch. That is `wanted`, if it is given."""
        batches = self._batches()
        active = (it for it in islice(batches._worker_queue_idx_cycle, self.count) if batches._workers_status[it])
        found = next(active, 0) if wanted is None else wanted
        batches._worker_queue_idx_cycle = islice(cycle(range(self.count)), found, None)
        return found


class Load:
    """Call this to load a batch, in the process that has the data set."""

    def __init__(self, fetcher: Any, stock: Callable[[Any, object], object]) -> None:
        self._fetcher, self._stock = fetcher, stock
        self.data, self.collator = fetcher.dataset, fetcher.collate_fn
        self.is_stream = hasattr(fetcher, "dataset_iter")

    def __call__(self, indexes: object) -> object:
        return self._stock(self._fetcher, indexes)

    def begin_again(self) -> None:
        """Make a new iterator of a stream."""
        self._fetcher.dataset_iter = iter(self.data)


def around_loads(call: Callable[[Load, object], object]) -> Callable[[], None]:
    """Let a function stand for each load of this process. It gets that and the indexes. Return what ends this."""
    calls, process = _load_hooks(), os.getpid()
    calls[process] = call

    def end() -> None:
        if calls.get(process) is call:
            del calls[process]

    return end


@cache
def _load_hooks() -> dict[int, Callable[[Load, object], object]]:
    """Return the stand-ins by the id of their process, because a forked one inherits them."""
    calls: dict[int, Callable[[Load, object], object]] = {}

    hooks = _hooks()

    def wrap(kind: Any, *, has_indexes: bool) -> None:
        stock = kind.fetch

        @wraps(stock)
        def fetch(fetcher: Any, indexes: object) -> object:
            process = os.getpid()
            if has_indexes and hooks.unwatched == process:
                return stock(fetcher, indexes)
            call = calls.get(process)
            batch = stock(fetcher, indexes) if call is None else call(Load(fetcher, stock), indexes)
            for it in hooks.loads:
                it(fetcher.dataset)
            return batch

        patching.replace(kind, "fetch", fetch)

    wrap(torch.utils.data._utils.fetch._MapDatasetFetcher, has_indexes=True)
    wrap(torch.utils.data._utils.fetch._IterableDatasetFetcher, has_indexes=False)
    return calls


@contextmanager
def without_load_hooks() -> Iterator[None]:
    """Call the functions of `around_loads` and `after_each_load` only for streams, in this process."""
    _hooks().unwatched = os.getpid()
    try:
        yield
    finally:
        _hooks().unwatched = None


def around_ends(wrap: Callable[[tuple[Any, ...]], tuple[Any, ...]]) -> None:
    """In a loader's process, let a function change the `__reduce__` of each message that a stream has ended."""
    kind = torch.utils.data._utils.worker._IterableDatasetStopIteration
    patching.replace(kind, "__reduce__", lambda it: wrap((kind, (it.worker_id,))))


def around_fetches(function: Callable[[Callable[[Any, object], object], Any, object], object]) -> None:
    """Wrap each load of a batch for good. The function gets what loads, an object with `dataset`, and the indexes."""
    module = torch.utils.data._utils.fetch
    for kind in (module._MapDatasetFetcher, module._IterableDatasetFetcher):
        patching.wrap(kind, "fetch", function)


def around_process_starts(function: Callable[[Callable[[int], None] | None, int], None]) -> None:
    """Let a function stand for the `worker_init_fn` of all loaders. It gets that, and the number of the process."""
    both = property(  # an iterator sets this and starts its processes in the same call
        lambda batches: partial(function, vars(batches)["_worker_init_fn"]),
        lambda batches, own: vars(batches).update(_worker_init_fn=own),
    )
    patching.replace(dataloader._BaseDataLoaderIter, "_worker_init_fn", both)


def source_of(batches: Any) -> tuple[object, object]:
    """Return the data set and the collator of an iterator."""
    return batches._dataset, batches._collate_fn


def source_of_process() -> tuple[object, object, Callable[[], int]]:
    """The same in a loader's process, with a function that returns the number of the batch that it loads."""
    loop = next(it for it in frames.stack() if frames.function_of(it) == loaded_torch.LOADER_LOOP)
    return (
        frames.locals_of(loop)["dataset"],
        frames.locals_of(loop)["collate_fn"],
        lambda: frames.locals_of(loop)["idx"],
    )


def process_ids(batches: Any) -> list[int]:
    return [it.pid for it in vars(batches).get("_workers", ())]


def last_received(batches: Any) -> int:
    """Return the number of the batch that an iterator has last taken from its processes."""
    return int(batches._rcvd_idx - 1)


def is_persistent(batches: Any) -> bool:
    return bool(batches._persistent_workers)
