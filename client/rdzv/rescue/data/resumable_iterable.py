"""One pass over an iterable, which can begin in the middle. It skips in one of these ways:

- An iterable with a state loads it.
- A DataLoader leaves out the indexes of its sampler.
- So does a DataLoader inside a wrapper that yields one batch for each of its batches, also if that begins it again and
  again. The wrapper may count them, so it gets an iteration's first batch in the place of each skipped one. So it must
  not keep them, as `itertools.cycle` does.
- All else is read again, with the same random numbers.
"""

from __future__ import annotations

import itertools
import logging
import weakref
from collections import UserDict, deque
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from types import GeneratorType
from typing import Any

from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset

from rdzv import reporting
from rdzv.compat import frames, library_private, loader_private
from rdzv.observer import DataState, Members, OwnLoad, Positioned
from rdzv.rescue.budget import meter
from rdzv.rescue.data import cursors, loader_restart, samplers
from rdzv.rescue.data.batch_marks import LEAVES, sample_of
from rdzv.rescue.data.draws import Draws
from rdzv.state import generators, tensors, values
from rdzv.state.changes import is_audit
from rdzv.state.link import is_secondary

log = logging.getLogger("rdzv.rescue")

END = object()  # in the place of a batch
fetching: list[Pass] = []  # the passes that are fetching a batch, the innermost one last


def do_nothing() -> None:
    """The `after_first` of a skip that needs no state of the loop's body."""


def _has_state(iterable: Any) -> bool:
    """Each loader of Accelerate has the methods. The state of a stream of `datasets` lacks its buffer for shuffling."""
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

    def __init__(self, iterable: Any, draws: Draws | None) -> None:
        self.iterable, self.index = iterable, 0  # of the next batch
        self.has_caught_up, self.left_out = False, 0  # items of earlier rounds before its first one
        self.loaders: list[Any] = []  # that have begun an iteration in its fetches
        self.skipped: list[Any] = []  # a sample of the last batch that `resume` has loaded again
        self.is_replayed = False  # an earlier round has read the next batch too
        self.began: dict[str, Any] = {"random": generators.read(), "own": samplers.read(iterable)}
        self.began["cursor"] = cursors.cursor_of(iterable) if hasattr(iterable, "__next__") else []
        self._has_state = _has_state(iterable)
        is_plain = self._has_state or isinstance(iterable, range | list | tuple | itertools.count)
        self._draws = None if is_plain else draws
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
        return bool(self.loaders) and self.iterable is not self.loaders[0]

    def _keeps_batches(self) -> bool:
        """Return whether a wrapper may have a batch that the script's variables no longer have."""
        if len(self._recent) != self._recent.maxlen or self.iterable is self.loaders[0]:
            return False
        return bool(self._recent[0]) and all(it() is not None for it in self._recent[0])

    def _is_one_iteration(self) -> bool:
        own = samplers.length_of(self.iterable)
        return own is not None and own <= (samplers.length_of(self.loaders[0]) or 0)

    def position(self) -> dict[str, Any]:
        """Return what is needed to repeat the next fetch. A wrapper may have read its batch in the last one."""
        state = None
        if self._has_state:
            self.open()
            state = values.snapshot(self.iterable.state_dict())
        found = {"iterations": loader_restart.read(self.iterable), "has_caught_up": self.has_caught_up, "state": state}
        found |= {"left_out": self.left_out, "data": self._data_before}
        return found | {"previous": self._previous if self._is_wrapper else {}}

    def fetch(self) -> Any:
        """Return the next batch, or END."""
        self._load = None
        self._previous = generators.read() if self._is_wrapper or not self.index else {}
        if self._data is not None:
            self._read_data(self._data)
        if self._draws is not None:
            self._draws.before_batch(is_replayed=self.is_replayed)
        if not self.index:
            loader_restart.note_unread(self.iterable)
        fetching.append(self)
        try:
            batch = next(self.open(), END)
        finally:
            fetching.remove(self)
        if self._has_state:
            library_private.forget_start(_stream_in(self.iterable))
        if batch is END:
            return END
        if self._draws is not None:
            self._draws.after_batch(is_replayed=self.is_replayed)
        self.index += 1
        if self._inner is not None and self._earlier + loader_private.yielded(self._inner) - self.index not in (0, 1):
            self._inner = None
        if self._inner is not None:
            self._recent.append(list(map(weakref.ref, itertools.islice(_tensors(batch), LEAVES))))
        if self._inner is not None and self._is_one_iteration():
            self._draws = None  # its sampler has drawn its order at the beginning
        return batch

    def resume(
        self,
        began: Mapping[str, Any],
        position: Mapping[str, Any],
        first_at: Callable[[int | None], int],
        after_first: Callable[[], object] = do_nothing,
        *,
        can_skip: bool,
    ) -> None:
        """Go to a `position`, except for its random state. `first_at` returns its index for a length of the pass.
        `after_first` is called after the first batch that is read again."""
        samplers.put(self.iterable, began["own"])
        self.began = dict(began)
        if self._has_state and position["state"] is not None:
            self._load_state(values.mapped(position["state"], Tensor.clone), has_begun=first_at(self.length) > 0)
            self.index = first_at(self.length)
        elif isinstance(self.iterable, range | list | tuple):
            self.index = first_at(self.length)
            self._batches = iter(self.iterable[self.index :])
        elif can_skip and type(self.iterable).__iter__ is DataLoader.__iter__ and self._batches is None:
            self._jump(first_at(self.length))
        else:
            self._read_again(position, first_at, after_first, can_skip=can_skip)

    def catch_up(self, position: Mapping[str, Any], index: int, cursor: object = None) -> bool:
        """Go to a `position` that is `index` items after the script's checkpoint, to which the script has skipped.
        Return False if its loaders do not show that. `cursor`: that of the position, which the skip of a resume must
        reach."""
        saved, parts = position.get("iterations"), cursors.nested(self.iterable)
        if not saved or any(type(it) is itertools.cycle for it in parts):  # it keeps the batches of the script's skip
            return False
        start, stop = cursors.bounds_of(self.iterable)
        if start and (count := start + min(index, 0)) >= 0:
            Pass(parts[1], None)._read_again(position, lambda _: count, do_nothing, can_skip=False)
            self.iterable = self._batches = itertools.islice(parts[1], stop and max(0, stop - count))
            index = max(index, 0)
        if index > self.index and not loader_restart.inside(self.iterable):
            self.skipped = sample_of(self.fetch())
        goes_back, found = index < self.index, loader_restart.inside(self.iterable)
        has_hidden_count = any(type(it) not in cursors.READABLE and it not in found for it in parts)
        if not loader_restart.lead_to(self.iterable, saved, index - self.index) or (goes_back and has_hidden_count):
            return False
        if index > self.index:  # a wrapper may keep a batch of its last fetch
            self._read_again({"previous": {}}, lambda _: index - 1, do_nothing, can_skip=False)
            self.loaders += loader_restart.put(self.iterable, saved, before=1)
            generators.put(position["previous"])
            self._draws = None
            self._read_again(position, lambda _: index, do_nothing, can_skip=False)
        self.loaders += loader_restart.put(self.iterable, saved)
        self._inner = None
        self.has_caught_up = not goes_back or cursor == cursors.cursor_of(self.iterable)
        return self.has_caught_up

    def iterate(self, loader: Any, begin: Callable[[], Any]) -> Any:
        """Return the iterator of a DataLoader that begins in a fetch."""
        begin = partial(loader_restart.begin, loader, begin)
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
            fetching.append(self)
            try:
                self._batches = iter(self.iterable)
            finally:
                fetching.remove(self)
        return self._batches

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
        is_wrapped = loader is not self.iterable
        with samplers.skipping(loader, int(is_wrapped), count) as sampler:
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

    def _read_again(
        self,
        position: Mapping[str, Any],
        first_at: Callable[[int | None], int],
        after_first: Callable[[], object],
        *,
        can_skip: bool,
    ) -> None:
        self._first_at, self.is_replayed = first_at if can_skip else None, True
        while self.index < (first := first_at(self.length)):
            if self.index == first - 1 and self.index:
                generators.put(position["previous"])
                if self._data is not None and position.get("data"):
                    self._data.put(position["data"])
            try:
                if (batch := self.fetch()) is END:
                    break
            except Exception as error:
                if not is_secondary(error):
                    log.warning(
                        "rdzv: batch %d was being skipped, so the loop's body has not run before it", self.index
                    )
                raise
            self.skipped = sample_of(batch) if self.index == first and not can_skip else []
            if self.index == 1:
                after_first()
            reporting.note_skip()
            reporting.report_step(None)
        self._first_at, self.is_replayed = None, False
