"""Count the items that a script takes from its own iterators, so that the next round can skip them."""

from __future__ import annotations

from typing import Any, SupportsIndex

from rdzv.rescue import fingerprints
from rdzv.rescue.data import batch_marks
from rdzv.rescue.data.draws import Draws
from rdzv.rescue.data.passes import END, Pass
from rdzv.rescue.folder import Folder
from rdzv.state import generators
from rdzv.state.objects.reach import Positioned

WATCHED = 64  # items in a step, up to which the random state is read for each


class FollowedIterator(Positioned):
    """Stands for an iterator in the script's variables and objects. It can only go forward."""

    def __init__(self, value: Any, draws: Draws | None) -> None:
        """Without `draws`, `value` is a loader whose iteration begins now."""
        self.source, self._draws, self._pass = None if draws else value, draws, Pass(value, draws)
        self._first = self._last = list[Any]()  # samples of items
        self._read_at = 0

    def __iter__(self) -> FollowedIterator:
        return self

    def __next__(self) -> Any:
        if (item := self._pass.fetch()) is END:
            raise StopIteration
        self._last = batch_marks.sample_of(item)
        self._first = self._first or self._last
        return item

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") or "_pass" not in vars(self):
            raise AttributeError(name)
        return getattr(self._pass.open(), name)

    def __reduce_ex__(self, protocol: SupportsIndex) -> Any:
        return self._pass.open().__reduce_ex__(protocol)

    def state_dict(self) -> dict[str, Any]:
        it = self._pass
        if self._draws is not None and it.index > self._read_at + WATCHED and not it.loaders:
            self._draws.rest_if_idle()
        self._read_at = it.index
        known = {"index": it.index, "can_skip": it.can_skip, "first": self._first, "last": self._last}
        return known | it.position() | {"began": it.began if self.source is not None else {"random": {}, "own": {}}}

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        index, self._pass.is_replayed = saved["index"], True
        if self.source is not None and not self._pass.index:
            generators.put(saved["began"]["random"])
            self._pass = Pass(self.source, None)
        if self._draws is not None:
            self._draws.go_on()
            if index and not self._pass.index and not saved["can_skip"]:
                index = self._search(saved)
        if index > self._pass.index:
            self._pass.resume(saved["began"], saved, lambda _: index, can_skip=saved["can_skip"])
        self._first, self._last, self._pass.is_replayed = self._first or saved["first"], saved["last"], False

    def _search(self, saved: dict[str, Any]) -> int:
        """Return the index of a saved position. After its own checkpoint, a script may begin at a later item."""
        item = next(self, END)
        if batch_marks.is_sample_of(saved["first"], item):
            return int(saved["index"])
        while (
            item is not END and self._pass.index < saved["index"] and not batch_marks.is_sample_of(saved["last"], item)
        ):
            item = next(self, END)
        return self._pass.index


class _SizedIterator(FollowedIterator):
    def __len__(self) -> int:
        return len(self._pass.open())  # type: ignore[arg-type]  # it raises TypeError as the iterator would

    def __bool__(self) -> bool:
        return True


class Iterators:
    """Makes the `FollowedIterator`s of one training."""

    def __init__(self, folder: Folder, *, resumes: bool) -> None:
        self._folder, self.resumes, self.epoch = folder, resumes, 0

    def follow(self, value: Any, name: str) -> FollowedIterator:
        """`name`: of an iterator. Empty: `value` is a loader, and this stands for `iter(value)`."""
        draws = Draws(self._folder, fingerprints.digest(name)) if name else None
        made = (_SizedIterator if hasattr(value, "__len__") else FollowedIterator)(value, draws)
        if draws is not None:
            draws.begin_epoch(self.epoch, is_replayed=self.resumes)
            draws.record_next()
            made._pass.is_replayed = self.resumes
        made._pass.open()
        return made
