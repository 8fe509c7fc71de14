"""One pass over an iterable, which can begin in the middle. way_back.py chooses one of these methods:

- `load_state`, for an iterable with a state.
- `leave_out`, for a sequence, and for the indexes of a DataLoader's sampler. That may be inside a wrapper that yields
  one batch for each of its batches, also if that begins it again and again. The wrapper may count them, so it gets an
  iteration's first batch in the place of each skipped one. So it must not keep them, as `itertools.cycle` does.
- `read_again`, with the same random numbers.
"""

from __future__ import annotations

import itertools
import logging
import threading
import time
import weakref
from collections import UserDict, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from types import GeneratorType
from typing import Any, TypeVar

from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset

from rdzv.api import reporting
from rdzv.api.links.link import is_secondary
from rdzv.compat import frames, library_private, loader_private
from rdzv.rescue.observer import DataState, Members, OwnLoad, Positioned
from rdzv.rescue.worker.budget import meter
from rdzv.rescue.worker.data import cursors, loader_restart, read_ahead, samplers
from rdzv.rescue.worker.data.batch_marks import LEAVES, Fetched, checksum_of, sample_of
from rdzv.rescue.worker.data.draws import Draws
from rdzv.rescue.worker.data.reading_time import ReadingTime
from rdzv.rescue.worker.data.source_parts import SourceParts
from rdzv.rescue.worker.data.ways import FIRST_MARKS, LAST_MARKS, Mark, Start, Trail, Way, choose
from rdzv.state import generators, tensors, values
from rdzv.state.changes import is_audit

log = logging.getLogger("rdzv.rescue")

T = TypeVar("T")

END = object()  # in the place of a batch
fetching: list[Pass] = []  # the passes that are fetching a batch, the innermost one last
_passes: weakref.WeakSet[Pass] = weakref.WeakSet()  # a variable of the script may have the iterable of its loop too


def do_nothing() -> None:
    """The `after_first` of a skip that needs no state of the loop's body."""


def _has_state(iterable: Any) -> bool:
    """Each loader of Accelerate has the methods. The state of a stream of `datasets` lacks its buffer for shuffling."""
    if loader_private.only_counts(iterable):
        return False  # it would read its stream again with other random numbers, and count those batches twice
    streams = library_private.stages_of(_stream_in(iterable))
    is_whole = not isinstance(iterable, Positioned) and not any(hasattr(it, "buffer_size") for it in streams)
    return is_whole and values.has_state_dict(iterable) and getattr(iterable, "use_stateful_dataloader", True)


def _has_only_sampler_state(loader: Any) -> bool:
    """Return whether this is a loader of torchdata whose position is that of a sampler with `state_dict()`."""
    if not isinstance(loader, DataLoader) or "next_iter_state" not in vars(loader):
        return False
    has_stateful_data = isinstance(loader.dataset, IterableDataset) or values.has_state_dict(loader.dataset)
    return not has_stateful_data and any(map(values.has_state_dict, (loader.sampler, loader.batch_sampler)))


def _stream_in(iterable: Any) -> Any:
    return iterable.dataset if isinstance(iterable, DataLoader) else iterable


def _tensors(batch: Any) -> Iterator[Any]:
    """A batch of a tokenizer is a UserDict."""
    return tensors.leaves(batch.data if isinstance(batch, UserDict) else batch)


def _is_table(iterable: Any) -> bool:
    return isinstance(iterable, Tensor) or (type(iterable).__name__ == "ndarray" and iterable.dtype.kind in "biufc")


def is_plain_loader(iterable: object) -> bool:
    """Return whether the batches come straight from torch. A subclass with its own `__iter__` is a wrapper."""
    return getattr(type(iterable), "__iter__", None) is DataLoader.__iter__


def sources_of(iterable: Any, depth: int = samplers.DEPTH) -> list[object]:
    """Return the loaders or the table behind an iterable. No variable need have them, and skipping does not bring back
    what the reading of their samples has changed."""
    if isinstance(iterable, DataLoader | list | tuple) or _is_table(iterable):
        return [iterable]
    frame = frames.of_generator(iterable) if type(iterable) is GeneratorType else None
    inner = vars(iterable) if hasattr(iterable, "__dict__") else {} if frame is None else frames.locals_of(frame)
    wrapped = [it for it in inner.values() if depth and hasattr(type(it), "__iter__")]
    return [it for part in wrapped for it in sources_of(part, depth - 1) if isinstance(it, DataLoader)]


class Pass:
    """One iteration over a loader or another iterable, which can skip to a saved batch.

    Make it with the random state with which the pass begins.
    """

    def __init__(self, iterable: Any, draws: Draws | None, *, with_transforms: bool = False) -> None:
        """`with_transforms`: see `SourceParts`."""
        _passes.add(self)
        self.iterable = iterable
        self.has_caught_up = False  # by `reading_on.by_count`
        self.start: Start | None = None  # once a restore has compared it
        self.left_out = 0  # items of earlier rounds before its first one
        self.is_replayed = False  # an earlier round has read the next batch too
        self.has_state = _has_state(iterable)
        self.is_sequence = isinstance(iterable, range | list | tuple)
        self._is_shared = (
            is_plain_loader(iterable) and iterable.persistent_workers
        )  # the script may begin its iterator again
        self.parts = SourceParts(None if self.is_sequence else iterable, with_transforms=with_transforms)
        self.began: dict[str, Any] = {"random": generators.read(), "own": samplers.read(iterable)}
        self.began["cursor"] = cursors.cursor_of(iterable) if hasattr(iterable, "__next__") else []
        self.began |= {"counts": self.parts.counts(), "order": self.parts.read_orders()}
        self.began |= {"stops": cursors.stops_of(iterable), "length": self._length_of_parts()}
        self.trail: Trail | None = None  # gets the batches that are skipped
        self.drawn_ahead: set[str] = set()  # see `ReadAhead.drawn`
        self.begin_again()
        is_plain = self.has_state or self.is_sequence or isinstance(iterable, itertools.count)
        self._draws = None if is_plain else draws

    def begin_again(self) -> None:
        """Drop the iterator, so that the next fetch makes another one."""
        self.index = 0  # of the next batch
        self.is_plain = False  # a sequence or a sampler gives its position, so a fetch only has to be marked
        self.loaders: list[Any] = []  # that have begun an iteration in its fetches
        self.peeked: list[Any] = []  # the first item, if only a comparison has taken it
        self.first_sample: list[Any] = []
        self.first_cursor: list[object] | None = None  # after the first item
        self.first: list[Fetched] = []
        self.last: deque[Fetched] = deque(maxlen=LAST_MARKS)
        self.threads = read_ahead.readers_among(self.parts.threads)
        self._reads_ahead = bool(self.threads)
        self._time = ReadingTime()
        self._processes: list[int] = []  # the ids of those that its last loader has started
        self._draws = None
        self._batches: Iterator[Any] | None = None
        self._load: OwnLoad | None = None  # until the next fetch
        self._inner: Any = None  # the iterator of its only loader, while that yields one batch for each of ours
        self._earlier = 0  # batches of the iterations before that one
        self._previous = self.began["random"]  # before the last fetch
        self._data: DataState | None = None  # of a wrapper's loader in this process, while that may read ahead
        self._data_before = b""  # the last fetch
        self._first_at: Callable[[int | None], int] | None = None  # while the sampler may skip
        self._recent: deque[list[weakref.ref[Any]]] = deque(maxlen=3)  # the tensors of the last batches

    @property
    def length(self) -> int | None:
        own = samplers.length_of(self.iterable)
        return samplers.length_of(self.loaders[0]) if own is None and self._inner is not None else own

    @property
    def can_skip(self) -> bool:
        return self._inner is not None and not self._keeps_batches()

    @property
    def _is_wrapper(self) -> bool:
        return bool(self.loaders) and not is_plain_loader(self.iterable)

    @property
    def reading_s(self) -> float:
        """The time for which the next round would read this pass again."""
        way = choose(has_state=self.has_state, has_indexes=self.is_sequence or self.can_skip)
        return self._time.seconds if way is Way.READING else 0.0

    def _length_of_parts(self) -> int | None:
        """Only counters can change it. A `__len__` may be slow, so it is not called without need."""
        return self.parts.length() if self.began.get("counts") and not self.has_state else None

    def _keeps_batches(self) -> bool:
        """Return whether a wrapper may have a batch that the script's variables no longer have."""
        if len(self._recent) != self._recent.maxlen or not self._is_wrapper:
            return False
        return bool(self._recent[0]) and all(it() is not None for it in self._recent[0])

    def _is_one_iteration(self) -> bool:
        own = samplers.length_of(self.iterable)
        return own is not None and own <= (samplers.length_of(self.loaders[0]) or 0)

    def position(self) -> dict[str, Any]:
        """Return what is needed to repeat the next fetch. A wrapper may have read its batch in the last one."""
        state = None
        if self.has_state:
            self.open()
            state = values.snapshot(self.iterable.state_dict())
        found = {"iterations": loader_restart.read(self.iterable), "has_caught_up": self.has_caught_up, "state": state}
        found |= {"left_out": self.left_out, "data": self._data_before}
        found |= {"counts": self.parts.counts(), "reads_ahead": self._reads_ahead}
        found["marks"] = [[tuple(batch.mark) for batch in batches] for batches in (self.first, self.last)]
        return found | {"previous": self._previous if self._is_wrapper else {}}

    def fetch(self) -> Any:
        """Return the next batch, or END."""
        if not self.is_plain or self.trail is not None:
            return self._fetch_watched()
        fetching.append(self)
        try:
            batch = next(self.open() if self._batches is None else self._batches, END)
        finally:
            fetching.remove(self)
        if batch is END:
            return END
        self.index += 1
        if self._inner is not None and self._is_shared and not self._is_in_step_with(self._inner):
            self._inner = None
            self.is_plain = False
        indexes = None if self._inner is None else loader_private.last_indexes(self._inner)
        self.last.append(Fetched(sample_of(batch), indexes))
        return batch

    def _fetch_watched(self) -> Any:
        self._load = None
        self._previous = generators.read() if self._is_wrapper or not self.index else {}
        if self._data is not None:
            self._read_data(self._data)
        if self._draws is not None:
            self._draws.before_batch(is_replayed=self.is_replayed, spared=self.drawn_ahead)
        if not self.index:
            loader_restart.note_unread(self.iterable)
        began_at = time.monotonic()
        batch = self._call(next, self.open(), END)
        self._note_time(time.monotonic() - began_at)
        if self.has_state:
            library_private.forget_start(_stream_in(self.iterable))
        if batch is END:
            return END
        if self._draws is not None:
            self._draws.after_batch(is_replayed=self.is_replayed)
        self.index += 1
        if self._inner is not None and not self._is_in_step_with(self._inner):
            self._inner = None
        self._note_batch(batch)
        if self._inner is not None and self._is_wrapper:
            self._recent.append(list(map(weakref.ref, itertools.islice(_tensors(batch), LEAVES))))
        if self._draws is not None and self._inner is not None and self._is_one_iteration():
            self._draws = None  # its sampler has drawn its order at the beginning
        has_sampler = self._inner is not None and is_plain_loader(self.iterable) and not self.has_state
        is_followed = self._draws is not None or self._reads_ahead or self._first_at is not None
        self.is_plain = (self.is_sequence or has_sampler) and self.index >= FIRST_MARKS and not is_followed
        return batch

    def load_state(self, state: Any, index_at: Callable[[int | None], int]) -> None:
        """Go to a position by the iterable's state. `index_at` returns its index for a length of the pass."""
        self._load_state(values.mapped(state, Tensor.clone), has_begun=index_at(self.length) > 0)
        self.index = index_at(self.length)

    def leave_out(
        self, position: Mapping[str, Any], index_at: Callable[[int | None], int], after_first: Callable[[], object]
    ) -> None:
        """Go to a position without loading the batches before it."""
        if self.is_sequence:
            self.index = index_at(self.length)
            self._batches = iter(self.iterable[self.index :])
        elif is_plain_loader(self.iterable) and self._batches is None:
            self._jump(index_at(self.length))
        else:
            self._first_at = index_at
            self.read_again(position, index_at, after_first)
            self._first_at = None

    def join(self, batches: Any, began: Mapping[str, Any]) -> None:
        """Continue a generator that has yielded each batch of this iterator. `began`: see `loader_restart.begin`."""
        self.index = loader_private.yielded(batches)
        self.loaders = [loader_private.loader_of(batches)]
        self._inner = batches
        self.began = {"random": began["random"], "own": {}, "loader": began["own"], "starts": False}
        if self._draws is not None:
            self._draws.begin_at(self.index)

    def take_marks(self, first: Sequence[Mark] | None, last: Sequence[Mark]) -> None:
        """Continue the marks of an earlier round. None: this pass has begun at another batch."""
        if first is not None or self.can_skip:
            self.first = [Fetched([], known_mark=mark) for mark in first or ()]
        self.last = deque((Fetched([], known_mark=mark) for mark in last), maxlen=LAST_MARKS)

    def count_as(self, index: int, *, keeps_indexes: bool) -> None:
        """Note that the script has left out the batches that this pass lacks to that index."""
        if keeps_indexes:
            self._earlier += index - self.index
            self.index = index
        else:
            self.left_out += index - self.index

    def stop_as(self, began: Mapping[str, Any]) -> None:
        """Give an `islice` its first stop again. The script may have taken off the steps before its checkpoint."""
        stops = began.get("stops")
        is_whole = type(self.iterable) is itertools.islice and began.get("cursor", [])[:1] == [0]
        if is_whole and stops and stops[0] and stops[0] != cursors.stops_of(self.iterable)[0]:
            self._batches = itertools.islice(cursors.nested(self.iterable)[1], stops[0] - self.index)

    def begin_with(self, generator: Iterator[Any]) -> None:
        """Begin again with a new generator, which replaces the old one for all passes over that."""
        old = self.iterable
        draws = self._draws
        for other in _passes:
            if other.iterable is old:
                other.replace_iterator(generator)
        old.close()
        self.begin_again()
        self._draws = draws
        if draws is not None:
            draws.begin_again()

    def replace_iterator(self, iterator: Iterator[Any]) -> None:
        self.iterable = self._batches = iterator
        self.is_plain = False

    def read_in_saved_order(self, position: Mapping[str, Any], index: int) -> None:
        """Read up to an index, and give the loaders inside the iterator the order that they had at the position."""
        saved = position["iterations"]
        if index > self.index:  # a wrapper may keep a batch of its last fetch
            self.read_again({"previous": {}}, lambda _: index - 1)
            self.loaders += loader_restart.put(self.iterable, saved, before=1)
            generators.put(position["previous"])
            self._draws = None
            self.read_again(position, lambda _: index)
        self.loaders += loader_restart.put(self.iterable, saved)
        self._inner = None
        self.is_plain = False

    def peek(self) -> None:
        """Fetch the first item for a comparison, unless it is known."""
        if not self.index and (item := self.fetch()) is not END:
            self.peeked = [item]

    def iterate(self, loader: Any, begin: Callable[[], Any]) -> Any:
        """Return the iterator of a DataLoader that begins in a fetch."""
        if not self.loaders:
            samplers.put(loader, self.began.get("loader", {}))
        batches = self._iterate(loader, begin)
        self._processes = loader_private.process_ids(batches)
        return batches

    def _iterate(self, loader: Any, begin: Callable[[], Any]) -> Any:
        begin = partial(loader_restart.begin, loader, begin)
        self.is_plain = False
        last, self.loaders = self.loaders[-1:], [*self.loaders[:1], loader]
        if last:
            if self._inner is None or (count := loader_private.yielded(self._inner)) != samplers.length_of(last[0]):
                self._inner = None
                return begin()
            self._earlier += count
            if self._draws is not None:
                self._draws.record_next()
        own, length = samplers.length_of(self.iterable), samplers.length_of(loader)
        first = 0 if self._first_at is None else self._first_at(length if own is None else own)
        count = max(0, min(first - self._earlier, first if length is None else length))
        batches = self._without(loader, begin, count)
        self._inner = None if isinstance(loader.dataset, IterableDataset) else batches
        if not last and self._is_wrapper and self._inner is not None and not loader.num_workers:
            sources = {"dataset": loader.dataset, "collate_fn": loader.collate_fn}
            with meter.present.metered():  # Members has the loop's variables
                self._data = DataState(sources, is_foreign=lambda it: type(it) is Members)
        return batches

    def open(self) -> Iterator[Any]:
        if self._batches is None:
            self._batches = self._call(iter, self.iterable)
        return self._batches

    def _call(self, function: Callable[..., T], *arguments: object) -> T:
        """Run code of the source, and note the threads that it starts."""
        if function is next and not self.index:
            self.parts.forget_arguments()
        may_start = (self._reads_ahead or not self.index) and not is_plain_loader(self.iterable)
        before = set(threading.enumerate()) if may_start else None
        fetching.append(self)
        try:
            return function(*arguments)
        finally:
            fetching.remove(self)
            if before is not None and (new := read_ahead.readers_among(set(threading.enumerate()) - before)):
                self.threads = [*filter(threading.Thread.is_alive, self.threads), *new]
                self._reads_ahead = True

    def _is_in_step_with(self, inner: Any) -> bool:
        if loader_private.is_read_by_other_thread(inner):
            self._reads_ahead = True
            self._data = None
            return False
        return self._earlier + loader_private.yielded(inner) - self.index in (0, 1)

    def _note_batch(self, batch: Any) -> None:
        has_indexes = self._inner is not None and not self.has_state
        fetched = Fetched(sample_of(batch), loader_private.last_indexes(self._inner) if has_indexes else None)
        if has_indexes and self._earlier + loader_private.yielded(self._inner) > self.index:
            fetched = Fetched(fetched.sample)  # those are the indexes of the next batch
        self.last.append(fetched)
        if self.index == 1:
            self.first_sample = fetched.sample
            self.first_cursor = cursors.cursor_of(self.iterable) if hasattr(self.iterable, "__next__") else []
        if len(self.first) + 1 == self.index <= FIRST_MARKS:
            self.first.append(fetched)
        if self.trail is not None and self._first_at is None:
            self.trail.note(fetched.mark)

    def _note_time(self, waited_s: float) -> None:
        if self.index:  # any resume waits for the first batch
            self._time.waited_s += waited_s
        if self._time.is_due and not (self.has_state or self.is_sequence):
            older = (part for part in cursors.nested(self.iterable) if type(part).__module__ == DataLoader.__module__)
            processes = [pid for part in older for pid in loader_private.process_ids(part)]
            self._time.poll([*self._processes, *processes, *(thread.native_id or 0 for thread in self.threads)])

    @meter.metered
    def _read_data(self, data: DataState) -> None:
        if not self.index:
            return
        if self.index == 1 and self._inner is not None and loader_private.yielded(self._inner) == 1:
            self._data = None  # it does not read ahead, so a boundary has the state before its batch
            return
        self._data_before = data.read(is_audit=is_audit(self.index))

    def _without(self, loader: Any, begin: Callable[[], Any], count: int) -> Any:
        if not count:
            return begin()
        is_wrapped = self._is_wrapper
        trail = self.trail
        on_skip = id if trail is None else lambda indexes: trail.note(Mark(None, checksum_of(indexes)))
        with samplers.skipping(loader, int(is_wrapped), count, on_skip) as sampler:
            batches = begin()
        if is_wrapped:
            loader_private.repeat_first(batches, count, sampler.skip_now)
        else:
            sampler.skip_now()
            loader_private.pass_over(batches, count)
        return batches

    def _load_state(self, state: Any, *, has_begun: bool) -> None:
        """Load a state and make the iterator.

        A sampler may reset its count only in the first fetch. Before that, its state has the position of the last
        epoch, and only the capture describes it.
        """
        if not hasattr(self.iterable, "__next__"):  # a loader applies the state to its next iterator
            self._batches = None
        if has_begun:
            self._load = OwnLoad(self.iterable, state, self.open)
        elif _has_only_sampler_state(self.iterable):
            self.iterable.next_iter_state = None  # that of the script's own checkpoint
        else:
            self.iterable.load_state_dict(state)
        self.open()

    def _jump(self, index: int) -> None:
        if index:  # otherwise the first fetch begins the iteration, as it did
            self._first_at, self._draws = lambda _: index, None
            self.open()
            self._first_at, self.index = None, index

    def read_again(
        self,
        position: Mapping[str, Any],
        index_at: Callable[[int | None], int],
        after_first: Callable[[], object] = do_nothing,
    ) -> None:
        """Fetch and drop the batches before a position. `after_first` is called after the first one."""
        self.is_replayed = True
        while self.index < (first := index_at(self.length)):
            if self.index == first - 1 and self.index and not position.get("reads_ahead"):
                generators.put(position["previous"])
                if self._data is not None and position.get("data"):
                    self._data.put(position["data"])
            try:
                if self.fetch() is END:
                    break
            except Exception as error:
                if not is_secondary(error):
                    log.warning(
                        "rdzv: batch %d was being skipped, so the loop's body has not run before it", self.index
                    )
                raise
            if self.index == 1:
                after_first()
            reporting.note_skip()
            reporting.report_step(None)
        self.is_replayed = False
