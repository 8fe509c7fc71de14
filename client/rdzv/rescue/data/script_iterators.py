"""Count the items that a script takes from its own iterators, so that the next round can skip them.

The count begins with the training. A script that has loaded its own checkpoint may have advanced the iterator before
that, or made it with a later start. The next round then skips only the items since that checkpoint, and checks the last
one against the rescue.
"""

from __future__ import annotations

import weakref
from itertools import islice
from typing import Any, SupportsIndex

from torch import Tensor
from torch.utils.data import DataLoader

from rdzv import reporting
from rdzv.compat import loader_private
from rdzv.observer import Positioned, Uncarried
from rdzv.rescue.data import batch_marks, samplers
from rdzv.rescue.data.cursors import cursor_of, origin_of
from rdzv.rescue.data.draws import Draws
from rdzv.rescue.data.resumable_iterable import END, Pass
from rdzv.rescue.files.folder import Folder
from rdzv.rescue.identity import fingerprints
from rdzv.state import generators

MISSED = "after the script's checkpoint, it does not get to its last item again"
ITERABLE = "batches()"  # among the names of iterators
SEARCHED = 1024  # batches of a loader beyond the expected one. A search loads each
WATCHED = 64  # items in a step, up to which the random state is read for each


class FollowedIterator(Positioned):
    """Stands for an iterator in the script's variables and objects. It can only go forward."""

    def __init__(self, value: Any, draws: Draws | None, name: str, owner: Iterators) -> None:
        """Without `draws`, `value` is a loader whose iteration begins now."""
        self.source, self._draws, self._pass = None if draws else value, draws, Pass(value, draws)
        self._first = self._previous = self._last = list[Any]()  # samples of items
        self._read_at, self._name, self._owner = 0, name, owner
        self._pass.began["starts"] = type(value) is DataLoader and loader_private.starts_for_good(value)
        self._cursors = [origin_of(value) if draws else []]  # before and after the first item
        self._ahead: list[Any] = []  # the first item, if only a comparison has taken it
        self._is_shifted: bool | None = None  # against the saved count. None: that is not known yet

    @property
    def _taken(self) -> int:
        """The number of items that the training has taken in all rounds."""
        return self._pass.left_out + self._pass.index - len(self._ahead)

    def __iter__(self) -> FollowedIterator:
        return self

    def __next__(self) -> Any:
        if self._ahead:
            return self._ahead.pop()
        if (item := self._pass.fetch()) is END:
            raise StopIteration
        self._previous, self._last = self._last, batch_marks.sample_of(item)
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
        known |= {"index": it.index - len(self._ahead), "taken": self._taken}
        known |= {"before_last": self._previous, "can_skip": it.can_skip}
        return known | it.position() | {"began": it.began if self.source is not None else {"random": {}, "own": {}}}

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        """Raises Uncarried if the script has moved the iterator, and it does not get to this position."""
        index, self._pass.is_replayed = saved["index"], True
        if self.source is not None and not self._pass.index:
            self._begin_again(saved["began"], is_unread=not index)
        if self._draws is not None:
            self._draws.go_on()
            if self._is_shifted is None and (index or saved.get("has_caught_up")):
                self._is_shifted = self._begins_elsewhere(saved)
        if not self._is_shifted and index:
            self._ahead = []
            if index > self._pass.index:
                self._pass.resume(saved["began"], saved, lambda _: index, can_skip=saved["can_skip"])
            self._first, self._cursors = saved["first"], saved["cursors"][:2]
        elif self._is_shifted and not self._owner.is_before_boundary:  # it may have passed an earlier position
            self._search(saved)
        if not (self._is_shifted and self._owner.is_before_boundary):
            self._pass.left_out += saved["taken"] - self._taken
            if not self._ahead:
                self._previous, self._last = saved["before_last"], saved["last"]
        self._pass.is_replayed = False

    def _begin_again(self, began: dict[str, Any], *, is_unread: bool) -> None:
        if began.get("starts"):  # unlike later iterations, that one draws a seed
            loader_private.end_processes(self.source)
        generators.put(began["random"])
        self._pass = Pass(self.source, None)
        if is_unread and not self._owner.is_before_boundary:  # `iter()` had drawn its seed before the boundary
            samplers.put(self.source, began["own"])
            self._pass.began = began
            self._pass.open()

    def _cursor(self) -> list[object]:
        return cursor_of(self._pass.iterable) if self.source is None else []

    def _begins_elsewhere(self, saved: dict[str, Any]) -> bool:
        left_out = saved["taken"] - saved["index"]  # so the script has advanced it before
        is_further = left_out and left_out != self._owner.at_checkpoint.get(self._name, left_out)
        is_further = is_further or saved.get("has_caught_up")
        if self._owner.has_checkpoint and (is_further or self._cursors[0] != saved["cursors"][0]):
            return True
        if saved["can_skip"]:  # a first item would begin its loader without the skip
            return False
        self._ahead += islice(self, 0 if self._pass.index else 1)
        has_other_cursor = self._owner.has_checkpoint and saved["cursors"][1] != self._cursors[-1]
        return has_other_cursor or not batch_marks.are_equal(saved["first"], self._first)

    def _search(self, saved: dict[str, Any]) -> None:
        before = self._owner.at_checkpoint.get(self._name)
        due = None if before is None else saved["taken"] - before
        index, cursor = self._pass.index, self._cursor()
        if due is not None and self._pass.catch_up(saved, due, saved["cursors"][-1]):
            self._ahead = []
            return
        if self._pass.index > index:
            self._last = self._pass.skipped
        elif (due or 0) < 0 and cursor != self._cursor():  # only its loaders have gone back
            raise Uncarried(MISSED)
        if due == 0 == self._pass.index - len(self._ahead):
            return
        self._ahead = []
        last = min(saved["index"], due + SEARCHED) if saved["can_skip"] and due is not None else saved["index"]
        while not self._is_at(saved, due):
            if (is_beyond := self._pass.index >= last) or next(self, END) is END:
                is_schedule = not _is_batch(saved["last"]) and saved["cursors"][1] != saved["cursors"][-1]
                # Data with another seed would also differ after the checkpoint, so the rescue stays the better choice.
                if self._owner.has_checkpoint and (not is_beyond or is_schedule or (due or 0) < 0):
                    raise Uncarried(MISSED)
                return
            reporting.note_skip()
            reporting.report_step(None)

    def _is_at(self, saved: dict[str, Any], due: int | None) -> bool:
        """`due`: the items since the checkpoint. A script may resume its batches only near that."""
        if not (at := self._pass.index) or not batch_marks.are_equal(saved["last"], self._last):
            return False
        *earlier, cursor = saved["cursors"]
        is_new = not batch_marks.are_equal(saved["before_last"], saved["last"])
        is_known = is_new or (cursor == self._cursor() and cursor not in earlier)
        return at in (due, saved["index"]) or (is_known and (due is None or at > due or _is_batch(saved["last"])))


def _is_batch(sample: list[Any]) -> bool:
    return any(isinstance(it, Tensor) and it.numel() > 1 for it in sample)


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
        self.at_checkpoint: dict[str, int] = {}  # the result of `taken` on rank 0, when the script saved that
        self.is_before_boundary = False  # a state from before the boundary is being put back
        self.passes = weakref.WeakSet[Pass]()  # the only one of a loop without epochs
        self._named = weakref.WeakValueDictionary[str, FollowedIterator]()

    def taken(self) -> dict[str, int]:
        own = [(ITERABLE, it.left_out + it.index) for it in self.passes if hasattr(it.iterable, "__next__")]
        return dict(own) | {name: it._taken for name, it in self._named.items()}

    def follow(self, value: Any, name: str) -> FollowedIterator:
        """`name`: of an iterator. Empty: `value` is a loader, and this stands for `iter(value)`."""
        draws = Draws(self._folder, fingerprints.digest(name)) if name else None
        made = (_SizedIterator if hasattr(value, "__len__") else FollowedIterator)(value, draws, name, self)
        if draws is not None:
            draws.begin_epoch(self.epoch, is_replayed=self.resumes)
            draws.record_next()
            self._named[name] = made
            made._pass.is_replayed = self.resumes
        made._pass.open()
        return made
