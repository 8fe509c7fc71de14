"""Notice changes inside the items of a long container. These items have no nodes, so no change can be carried.

The members of all items under one key are a *column*. One that the fetches of a loader fill is a cache of its data set,
which the next process fills by itself.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Container
from itertools import chain, islice, repeat
from typing import Any

from rdzv.state.objects.digests import CALL_WORK, Digest, members_of_item
from rdzv.state.tensors import CONSTANT

ITEMS_MAX = 1 << 17  # of more, evenly spaced ones are watched
COLUMN_WORK = 1 << 20  # the same for the insides of a column; see digests.py
COLUMNS_MAX = 64
TRIED = 64  # items, to find out how much work a column is
FETCHES, FETCHES_MAX = 4, 64  # of each data set, which are observed
WHOLE = ("whole",)  # the column of the items that are no records


class _Column:
    def __init__(self, cells: list[Any], named: Container[int]) -> None:
        (trial := Digest(named)).of(tried := cells[:: 1 + len(cells) // TRIED])
        self._stride = 1 + trial.work * len(cells) // len(tried) // COLUMN_WORK
        self._digest, self.is_numeric = Digest(named), set(map(type, cells)) <= {int, float, bool}
        self._first = self._read(cells)
        self.work = 2 * len(cells) + self._digest.work

    def holds(self, cells: list[Any]) -> bool:
        return self._read(cells) == self._first

    def _read(self, cells: list[Any]) -> tuple[int, int]:
        return hash(tuple(map(type, cells))), self._digest.of(cells[:: self._stride])


class ItemWatch:
    """`named` has the ids of the objects that have nodes. `work` is 0 if no item can change."""

    def __init__(self, items: Collection[Any], named: Container[int]) -> None:
        self._stride = 1 + len(items) // ITEMS_MAX
        chosen = list(islice(items, 0, None, self._stride))
        self._items = [] if _are_fixed(chosen) else [it for it in chosen if id(it) not in named]
        self._are_dicts = all(type(it) is dict for it in self._items)
        self._caches: set[object] = set()
        self._fetches: Counter[int] = Counter()
        self._has_changed = False
        self._columns = {key: _Column(it, named) for key, it in self._cells().items()}
        self.work = sum(it.work for it in self._columns.values()) + len(self._items) * (
            1 if self._are_dicts else CALL_WORK
        )

    def has_changed(self) -> bool:
        self._has_changed = self._has_changed or bool(self._changed())
        return self._has_changed

    def observes(self, source: object) -> bool:
        """Return whether `after_fetch` must follow the fetch from this data set that is about to begin."""
        self._fetches[id(source)] += 1
        return self._fetches[id(source)] <= min(FETCHES * self._stride, FETCHES_MAX) and not self.has_changed()

    def after_fetch(self) -> None:
        """A number that a fetch replaces is no cache, but a count."""
        self._caches |= {it for it in self._changed() if it not in self._columns or not self._columns[it].is_numeric}

    def _changed(self) -> set[object]:
        cells, columns = self._cells(), self._columns
        other = {key for key in cells.keys() & columns.keys() if not columns[key].holds(cells[key])}
        return other | ((cells.keys() ^ columns.keys()) - self._caches)

    def _cells(self) -> dict[object, list[Any]]:
        rows = self._items if self._are_dicts else list(map(_as_record, self._items))
        if len(keys := set(chain.from_iterable(rows))) > COLUMNS_MAX:
            return {} if WHOLE in self._caches else {WHOLE: self._items}
        return {key: list(map(dict.get, rows, repeat(key))) for key in keys - self._caches}


def _as_record(item: Any) -> dict[Any, Any]:
    members = None if type(item) in (list, tuple) else members_of_item(item)
    return members if isinstance(members, dict) else {WHOLE: item}


def _are_fixed(items: list[Any]) -> bool:
    kinds = set(map(type, items))
    kinds = set(map(type, chain.from_iterable(items))) if kinds == {tuple} else kinds
    return all(it in CONSTANT or it.__module__.startswith("pathlib") for it in kinds)
