"""Notice changes inside the items of a long container. These items have no nodes, so no change can be carried.

The members of all items under one key are a *column*. One that is a cache does not count; see caches.py.
"""

from __future__ import annotations

from collections.abc import Collection, Container
from itertools import chain, islice, repeat
from typing import Any

from rdzv.state.objects import reach
from rdzv.state.objects.digests import Digest, is_of_script
from rdzv.state.tensors import CONSTANT

ITEMS_MAX = 1 << 17  # of more, evenly spaced ones are watched
COLUMN_WORK = 1 << 20  # the same for the insides of a column; see digests.py
COLUMNS_MAX = 64
TRIED = 64  # items, to find out how much work a column is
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
        self.stride = 1 + len(items) // ITEMS_MAX
        chosen = list(islice(items, 0, None, self.stride))
        self._items = [] if _are_fixed(chosen) else [it for it in chosen if id(it) not in named]
        self._rows = _as_records(self._items)
        self._caches: set[object] = set()
        self._has_changed = False
        self._columns = {key: _Column(it, named) for key, it in self._cells().items()}
        self.work = sum(it.work for it in self._columns.values()) + len(self._items)

    def has_changed(self) -> bool:
        self._has_changed = self._has_changed or bool(self._changed())
        return self._has_changed

    def accept_fills(self) -> None:
        """Take the columns that have just changed for caches. One of numbers is a count."""
        self._caches |= {it for it in self._changed() if it not in self._columns or not self._columns[it].is_numeric}

    def _changed(self) -> set[object]:
        cells, columns = self._cells(), self._columns
        other = {key for key in cells.keys() & columns.keys() if not columns[key].holds(cells[key])}
        return other | ((cells.keys() ^ columns.keys()) - self._caches)

    def _cells(self) -> dict[object, list[Any]]:
        if len(keys := set(chain.from_iterable(self._rows))) > COLUMNS_MAX:
            return {} if WHOLE in self._caches else {WHOLE: self._items}
        return {key: list(map(dict.get, self._rows, repeat(key))) for key in keys - self._caches}


def _as_records(items: list[Any]) -> list[dict[Any, Any]]:
    examples = dict(zip(map(type, items), items, strict=True))
    own = {kind for kind, it in examples.items() if is_of_script(it) and _has_only_attributes(it)}
    return [it if isinstance(it, dict) else vars(it) if type(it) in own else {WHOLE: it} for it in items]


def _has_only_attributes(item: object) -> bool:
    members = reach.members_of(item)
    return members is not None and members.place is getattr(item, "__dict__", None)


def _are_fixed(items: list[Any]) -> bool:
    kinds = set(map(type, items))
    kinds = set(map(type, chain.from_iterable(items))) if kinds == {tuple} else kinds
    return all(it in CONSTANT or it.__module__.startswith("pathlib") for it in kinds)
