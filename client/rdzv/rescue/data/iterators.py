"""Count the items that a script takes from its own iterators, so that the next round can skip them.

The count begins with the training. A script that has loaded its own checkpoint may have advanced the iterator before
that, or made it with a later start. The count is then of no use, and the next round searches for the last item.
"""

from __future__ import annotations

from itertools import islice
from typing import Any, SupportsIndex

from torch import Tensor

from rdzv import reporting
from rdzv.rescue import fingerprints
from rdzv.rescue.data import batch_marks
from rdzv.rescue.data.cursors import cursor_of
from rdzv.rescue.data.draws import Draws
from rdzv.rescue.data.passes import END, Pass
from rdzv.rescue.folder import Folder
from rdzv.state import generators
from rdzv.state.objects.codec import Uncarried
from rdzv.state.objects.reach import Positioned

SETTINGS = 3  # numbers that an item of a schedule may have
WATCHED = 64  # items in a step, up to which the random state is read for each


class FollowedIterator(Positioned):
    """Stands for an iterator in the script's variables and objects. It can only go forward."""

    def __init__(self, value: Any, draws: Draws | None, owner: Iterators) -> None:
        """Without `draws`, `value` is a loader whose iteration begins now."""
        self.source, self._draws, self._pass = None if draws else value, draws, Pass(value, draws)
        self._first = self._last = list[Any]()  # samples of items
        self._read_at, self._owner = 0, owner
        self._cursors = [self._cursor()]  # before and after the first item
        self._ahead: list[Any] = []  # the first item, if only a comparison has taken it
        self._is_shifted: bool | None = None  # against the saved count. None: that is not known yet

    def __iter__(self) -> FollowedIterator:
        return self

    def __next__(self) -> Any:
        if self._ahead:
            return self._ahead.pop()
        if (item := self._pass.fetch()) is END:
            raise StopIteration
        self._last = batch_marks.sample_of(item)
        if self._pass.index == 1:
            self._first, self._cursors = self._last, [self._cursors[0], self._cursor()]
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
        known: dict[str, Any] = {"cursors": [*self._cursors, self._cursor()], "first": self._first, "last": self._last}
        known |= {"index": it.index - len(self._ahead), "can_skip": it.can_skip}
        return known | it.position() | {"began": it.began if self.source is not None else {"random": {}, "own": {}}}

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        """Raises Uncarried if the script has moved the iterator, and it does not get to this position."""
        index, self._pass.is_replayed = saved["index"], True
        if self.source is not None and not self._pass.index:
            generators.put(saved["began"]["random"])
            self._pass = Pass(self.source, None)
        if self._draws is not None:
            self._draws.go_on()
            if self._is_shifted is None and index:
                self._is_shifted = self._begins_elsewhere(saved)
        if not self._is_shifted and index:
            self._ahead = []
            if index > self._pass.index:
                self._pass.resume(saved["began"], saved, lambda _: index, can_skip=saved["can_skip"])
            self._first, self._last, self._cursors = saved["first"], saved["last"], saved["cursors"][:2]
        elif self._is_shifted and not self._owner.is_before_point:  # it may have passed an earlier position
            self._search(saved)
        self._pass.is_replayed = False

    def _cursor(self) -> list[object]:
        return cursor_of(self._pass.iterable) if self.source is None else []

    def _begins_elsewhere(self, saved: dict[str, Any]) -> bool:
        if self._owner.has_checkpoint and self._cursors[0] != saved["cursors"][0]:
            return True
        if saved["can_skip"]:  # a first item would begin its loader without the skip
            return False
        self._ahead += islice(self, 0 if self._pass.index else 1)
        return not _is_same(saved["first"], saved["cursors"][1], self._first, self._cursors[-1])

    def _search(self, saved: dict[str, Any]) -> None:
        *earlier, cursor = saved["cursors"]
        if self._pass.index == len(self._ahead) and cursor == self._cursors[0] and cursor not in earlier:
            return  # the checkpoint is of this very step
        self._ahead = []
        while not (self._pass.index and _is_same(saved["last"], cursor, self._last, self._cursor())):
            if (is_counted := self._pass.index >= saved["index"]) or next(self, END) is END:
                is_other_data = is_counted and _is_batch(saved["last"]) and not self._owner.is_checkpoint_ahead
                if self._owner.has_checkpoint and not is_other_data:
                    raise Uncarried("after the script's checkpoint, it does not get to its last item again")
                return  # it has another seed or size, also without the rescue. The check of the input reports that
            reporting.note_skip()
            reporting.report_step(None)


def _is_same(sample: list[Any], cursor: list[object], other_sample: list[Any], other_cursor: list[object]) -> bool:
    """A batch identifies its position. A schedule may repeat its numbers."""
    return batch_marks.are_equal(sample, other_sample) and (_is_batch(sample) or cursor == other_cursor)


def _is_batch(sample: list[Any]) -> bool:
    return len(sample) > SETTINGS or any(isinstance(it, Tensor) and it.numel() > 1 for it in sample)


class _SizedIterator(FollowedIterator):
    def __len__(self) -> int:
        return len(self._pass.open())  # type: ignore[arg-type]  # it raises TypeError as the iterator would

    def __bool__(self) -> bool:
        return True


class Iterators:
    """Makes the `FollowedIterator`s of one training."""

    def __init__(self, folder: Folder, *, resumes: bool) -> None:
        self._folder, self.resumes, self.epoch = folder, resumes, 0
        self.has_checkpoint = False  # the script has loaded its own, and the rescue is of this size
        self.is_checkpoint_ahead = False  # going back to it loses no step
        self.is_before_point = False  # a state from before the point is being put back

    def follow(self, value: Any, name: str) -> FollowedIterator:
        """`name`: of an iterator. Empty: `value` is a loader, and this stands for `iter(value)`."""
        draws = Draws(self._folder, fingerprints.digest(name)) if name else None
        made = (_SizedIterator if hasattr(value, "__len__") else FollowedIterator)(value, draws, self)
        if draws is not None:
            draws.begin_epoch(self.epoch, is_replayed=self.resumes)
            draws.record_next()
            made._pass.is_replayed = self.resumes
        made._pass.open()
        return made
