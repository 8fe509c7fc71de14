"""Count the items that a script takes from its own iterators, so that the next round can skip them.

The count begins with the training. A script that has loaded its own checkpoint may have advanced the iterator before
that, or made it with a later start. The next round then skips only the items since that checkpoint, and checks the last
one against the rescue.
"""

from __future__ import annotations

import weakref
from collections import Counter
from functools import partial
from typing import Any, SupportsIndex

from torch.utils.data import DataLoader

from rdzv.compat import loader_private
from rdzv.rescue.observer import OVER_SEQUENCES, Positioned, is_iterator, spelled
from rdzv.rescue.storage.places.folder import Folder
from rdzv.rescue.worker.data import new_generators
from rdzv.rescue.worker.data.cursors import cursor_of, origin_of
from rdzv.rescue.worker.data.draws import Draws
from rdzv.rescue.worker.data.resumable_iterable import END, Pass, is_plain_loader
from rdzv.rescue.worker.data.way_back import Resume, Target, WayBack
from rdzv.rescue.worker.data.ways import Way
from rdzv.rescue.worker.identity import fingerprints
from rdzv.state import generators

ITERABLE = "batches()"  # among the names of iterators
OF_LOOP = "the iterable of rdzv.batches()"  # the same for people
TRIED = 4  # iterations of an iterable that are followed, although none has outlived its step
WATCHED = 64  # items in a step, up to which the random state is read for each


class FollowedIterator(Positioned):
    """Stands for an iterator in the script's variables and objects. It can only go forward."""

    def __init__(self, value: Any, draws: Draws | None, name: str, owner: Iterators) -> None:
        """Without a `name`, `value` is an iterable whose iteration begins now."""
        self.source = None if name else value
        self._draws = draws
        self._pass = Pass(value, draws, with_transforms=not (name or is_plain_loader(value)))
        self._way_back: WayBack | None = None  # until the next item
        self._label = spelled(name) if name else _label_of(value)
        self._boundary: int | None = None  # `_taken` at the last boundary
        self._previous = self._last = list[Any]()  # samples of items
        self._read_at, self._name, self._owner = 0, name, owner
        self._pass.began["starts"] = type(value) is DataLoader and loader_private.starts_for_good(value)
        self._origin = origin_of(value) if name else []
        self._is_made = True

    @property
    def _taken(self) -> int:
        """The number of items that the training has taken in all rounds."""
        return self._pass.left_out + self._pass.index - len(self._pass.peeked)

    def __iter__(self) -> FollowedIterator:
        return self

    def __next__(self) -> Any:
        if self._pass.peeked:
            self._last = self._pass.first_sample
            return self._pass.peeked.pop()
        way_back = self._way_back
        self._way_back = None
        if (item := (way_back or self._pass).fetch()) is END:
            raise StopIteration
        self._previous = self._last
        self._last = self._pass.last[-1].sample
        if type(self.source) is partial and not self._pass.can_skip:
            self.source = None  # the count of its first step was wrong, so it is left out
        if self._boundary == self._taken - 1:
            self._owner.note_next(f"{self._label} {self._boundary}", self._pass)
        return item

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") or "_pass" not in vars(self):
            raise AttributeError(name)
        return getattr(self._pass.open(), name)

    def __setattr__(self, name: str, value: object) -> None:
        if "_is_made" in vars(self) and name not in vars(self):  # such as the flag that stops a thread
            setattr(self._pass.open(), name, value)
        else:
            super().__setattr__(name, value)

    def __reduce_ex__(self, protocol: SupportsIndex) -> Any:
        return self._pass.open().__reduce_ex__(protocol)

    def state_dict(self) -> dict[str, Any]:
        it = self._pass
        if self._draws is not None and it.index > self._read_at + WATCHED and not it.loaders:
            self._draws.rest_if_idle()
        self._read_at = it.index
        earlier = [self._origin] if it.first_cursor is None else [self._origin, it.first_cursor]
        known: dict[str, Any] = {"cursors": [*earlier, self._cursor()], "first": it.first_sample, "last": self._last}
        known |= {"index": it.index - len(self._pass.peeked), "taken": self._taken}
        known |= {"before_last": self._previous, "can_skip": it.can_skip}
        return (
            known | it.position() | {"began": it.began | ({} if self.source is not None else {"random": {}, "own": {}})}
        )

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        """Raises Uncarried if the script has moved the iterator, and it does not get to this position."""
        self._pass.is_replayed = True
        way_back = self._rewind(saved)
        if self._draws is not None:
            self._draws.go_on()
        if way_back.skip_iterator(is_before_boundary=self._owner.is_before_boundary):
            if saved["index"] and way_back.way is not Way.READING_ON:
                self._origin, self._pass.first_cursor = saved["cursors"][:2]
                self._pass.first_sample = saved["first"]
            self._pass.left_out += saved["taken"] - self._taken
            if not self._pass.peeked:
                self._previous, self._last = saved["before_last"], saved["last"]
        self._pass.is_replayed = False
        way_back.finish()
        self._way_back = way_back

    def _rewind(self, saved: dict[str, Any]) -> WayBack:
        """Go to the beginning from which the saved index counts, unless an earlier restore has done that."""
        index = saved["index"]
        is_new = self.source is not None and not self._pass.index
        if is_new:
            self._begin_again(saved["began"])
        way_back = WayBack(self._pass, self._target(saved), self._owner.resume)
        if is_new or way_back.is_as_made():
            way_back.rewind(is_new_iteration=is_new)
        way_back.continue_from(self._way_back)
        self._way_back = None
        if is_new and not index and not self._owner.is_before_boundary:  # `iter()` had drawn its seed by then
            way_back.skip()
            self._pass.open()
        return way_back

    def _target(self, saved: dict[str, Any]) -> Target:
        return Target(
            name=self._label,
            began=saved["began"],
            position=saved,
            index=saved["index"],
            index_at=lambda _: saved["index"],
            can_skip=saved["can_skip"],
            origin=self._origin if self.source is None else None,
            taken=saved["taken"],
            at_checkpoint=self._owner.at_checkpoint.get(self._name),
            expected=self._owner.resume.expected.get(f"{self._label} {saved['taken']}"),
        )

    def _begin_again(self, began: dict[str, Any]) -> None:
        if began.get("starts"):  # unlike later iterations, that one draws a seed
            loader_private.end_processes(self.source)
        generators.put(began["random"])
        self._draws = self._owner.draws_of(*began["draws"], is_replayed=True) if "draws" in began else None
        iterable = new_generators.make_again(self.source) if type(self.source) is partial else self.source
        self._pass = Pass(iterable, self._draws, with_transforms=not is_plain_loader(iterable))

    def _cursor(self) -> list[object]:
        return cursor_of(self._pass.iterable) if self.source is None else []


def _label_of(source: Any) -> str:
    return f"`{source.func.__name__}()`" if type(source) is partial else f"`iter({type(source).__name__})`"


class _SizedIterator(FollowedIterator):
    def __len__(self) -> int:
        return len(self._pass.open())  # type: ignore[arg-type]  # it raises TypeError as the iterator would

    def __bool__(self) -> bool:
        return True


class Iterators:
    """Makes the `FollowedIterator`s of one training."""

    def __init__(self, folder: Folder, *, resumes: bool) -> None:
        self._folder, self.resumes, self.epoch = folder, resumes, 0
        self.resume = Resume()
        self.next_marks: dict[str, Any] = {}  # see `LoopPosition`
        self._all = weakref.WeakSet[FollowedIterator]()
        self.has_any = False  # it has made one
        self._lasting: set[str] = set()  # the names of iterables whose iterators a boundary has had
        self._iterations = Counter[str]()  # that steps have begun, by the name of their iterable
        self.at_checkpoint: dict[str, int] = {}  # the result of `taken` on rank 0, when the script saved that
        self.is_before_boundary = False  # a state from before the boundary is being put back
        self.passes = weakref.WeakSet[Pass]()  # the only one of a loop without epochs
        self._named = weakref.WeakValueDictionary[str, FollowedIterator]()

    def taken(self) -> dict[str, int]:
        if not (self.passes or self._named):  # an iteration is slow even over an empty weak collection
            return {}
        own = [(ITERABLE, it.left_out + it.index) for it in self.passes if hasattr(it.iterable, "__next__")]
        return dict(own) | {name: it._taken for name, it in self._named.items()}

    def at_boundary(self) -> None:
        """Begin to collect the marks of the next items."""
        self.next_marks = {}
        for iterator in self._all or ():
            iterator._boundary = iterator._taken
            if "draws" in iterator._pass.began:
                name, _ = iterator._pass.began["draws"]
                self._lasting.add(name)

    def is_used_up_in_steps(self, name: str) -> bool:
        """Return whether no iterator of this iterable outlives its step, so that following one only takes time."""
        return self._iterations[name] >= TRIED and name not in self._lasting

    def note_next(self, key: str, present: Pass) -> None:
        """Record the batch that a pass has just returned. Two iterators with the same key are not checked."""
        self.next_marks[key] = None if key in self.next_marks else tuple(present.last[-1].mark)

    def forget_resume(self) -> None:
        """The script's checkpoint counts instead, before any iterator has been moved."""
        self.resumes = False
        self.resume = Resume()
        for iterator in self._all:
            iterator._pass.is_replayed = False
            if iterator._draws is not None:
                iterator._draws.begin_epoch(self.epoch, is_replayed=False)
                iterator._draws.record_next()

    def settle(self) -> None:
        """Call this after each restore; see `WayBack.settle`."""
        for iterator in list(self._all):
            if iterator._way_back is not None:
                iterator._way_back.settle()

    def reading_times(self) -> dict[str, float]:
        """Return the seconds for which the next round would read each iterator again, by its name for people."""
        times: dict[str, float] = {}
        for iterator in self._all:
            times[iterator._label] = times.get(iterator._label, 0.0) + iterator._pass.reading_s
        return times

    def follow(self, value: Any, name: str) -> FollowedIterator:
        """`name`: of an iterator. Empty: `value` is an iterable, and the result is about to load a saved state."""
        draws = Draws(self._folder, fingerprints.digest(name)) if name else None
        made = self._new(value, draws, name)
        if draws is not None:
            draws.begin_epoch(self.epoch, is_replayed=self.resumes)
            draws.record_next()
            self._named[name] = made
            made._pass.is_replayed = self.resumes
        if name or (isinstance(value, DataLoader) and (value.persistent_workers or is_plain_loader(value))):
            made._pass.open()
        return made

    def begin(self, iterable: Any, name: str = "") -> Any:
        """Stands for `iter(iterable)`. With its `name`, the random numbers of its batches are recorded."""
        number = self._iterations[name]
        made = self._new(iterable, self.draws_of(name, number, is_replayed=False) if name else None, "")
        if name:
            made._pass.began["draws"] = name, number
        own = made._pass.open()
        is_carried = not is_iterator(own) or type(own) in OVER_SEQUENCES
        return own if is_carried and not isinstance(iterable, DataLoader) else made

    def adopt(self, value: object, name: str) -> FollowedIterator | None:
        """Return what stands for a generator that the first step has made. None: no round could make it again."""
        if (found := new_generators.describe(value)) is None:
            return None
        made = self._new(value, self.draws_of(name, 0, is_replayed=False), "")
        made.source = found.call
        made._label = _label_of(found.call)
        made._pass.join(found.batches, found.began)
        made._pass.began["draws"] = name, 0
        return made

    def draws_of(self, name: str, number: int, *, is_replayed: bool) -> Draws:
        """Return the record of one iteration. The first one has its own file, because it may outlive many others."""
        self._iterations[name] = max(self._iterations[name], number + 1)
        if is_replayed:
            self._lasting.add(name)
        draws = Draws(self._folder, fingerprints.digest((name, number > 0)))
        draws.begin_epoch(number, is_replayed=is_replayed)
        draws.record_next()
        return draws

    def _new(self, value: Any, draws: Draws | None, name: str) -> FollowedIterator:
        made = (_SizedIterator if hasattr(value, "__len__") else FollowedIterator)(value, draws, name, self)
        self._all.add(made)
        self.has_any = True
        return made
