"""Carry changes inside the items of a long container, which are too many to give each one a node.

The members of all items under one key are a *column*. Once one of them has changed, the whole column is carried.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Iterable, Iterator, Mapping
from itertools import chain, compress, islice, repeat
from typing import Any

from rdzv.observer.codec import Uncarried
from rdzv.observer.contents import SweptContent
from rdzv.observer.digests import Digest
from rdzv.observer.policy import COLUMN_WORK, COLUMNS_MAX, ITEMS_MAX, TRIED
from rdzv.observer.rows import WHOLE, Mark, Rows, as_records
from rdzv.state.tensors import CONSTANT

CHANGED_ITEM = "a change deep inside one of its items"


class _Column:
    def __init__(self, cells: list[Any], named: Container[int]) -> None:
        (trial := Digest(named)).of(tried := cells[:: 1 + len(cells) // TRIED])
        self._stride = 1 + trial.work * len(cells) // len(tried) // COLUMN_WORK
        self._digest = Digest(named)
        self._first = self._read(cells)
        self.work = 2 * len(cells) + self._digest.work

    def holds(self, cells: list[Any]) -> bool:
        return self._read(cells) == self._first

    def _read(self, cells: list[Any]) -> tuple[int, int]:
        """An assignment to a cell whose inside is not read gives it another id."""
        return hash(tuple(map(id, cells))) if self._stride > 1 else 0, self._digest.of(cells[:: self._stride])


class Columns(SweptContent):
    """Its members are the columns that have changed: a mark, the numbers of the rows that have the key, their cells."""

    def __init__(self, items: Iterable[Any]) -> None:
        self.rows = Rows([])
        self.reset(items)

    def reset(self, items: Iterable[Any] = ()) -> None:
        """Follow other items, from the next `begin` on."""
        self.rows.basis.clear()  # so no reference to one of the old ones holds
        self.rows = _rows_of(items)
        self._records: tuple[Mark, list[dict[Any, Any]]] = (), []
        self._watched: list[dict[Any, Any]] = []
        self._idle: dict[Any, _Column] = {}
        self._carried: dict[Any, None] = {}

    @property
    def work(self) -> int:
        return sum(it.work for it in self._idle.values()) + len(self._watched)

    def begin(self, named: Container[int]) -> None:
        self.rows.names = dict(named) if isinstance(named, Mapping) else {}
        self._watched = as_records([it for it in _spaced(self.rows.items) if id(it) not in named])
        self._idle = {key: _Column(it, named) for key, it in self._cells().items()}

    def rows_with(self, value: object) -> Rows | None:
        """Return the rows if other objects may refer to this one of them. Of very many, only after a change."""
        is_item = (self._carried or len(self.rows.items) <= ITEMS_MAX) and id(value) in self.rows.ids
        return self.rows if is_item and WHOLE not in as_records([value])[0] else None

    def has_changed(self, at: int = 0) -> bool:
        cells, idle = self._cells(), self._idle
        changed = [key for key in cells | idle if not (key in cells and key in idle and idle[key].holds(cells[key]))]
        for key in changed:
            self._carry(key)
        return bool(changed)

    def __getitem__(self, key: Any) -> Any:
        if key not in self._carried:
            raise KeyError(key)
        if key == WHOLE:
            return Uncarried(CHANGED_ITEM)
        mark, items = self.rows.numbered()
        _, rows = self._records = self._records if self._records[0] == mark else (mark, as_records(items))
        has_key = list(map(dict.__contains__, rows, repeat(key)))
        cells = list(map(dict.get, compress(rows, has_key), repeat(key)))
        indexes = range(len(cells)) if all(has_key) else list(compress(range(len(has_key)), has_key))
        return mark, indexes, cells

    def __setitem__(self, key: Any, column: Any) -> None:
        mark, indexes, cells = column
        self._carry(key)
        found = dict(zip(indexes, cells, strict=True))
        for at, row in enumerate(as_records(self.rows.find(mark))):
            if at in found:
                row[key] = found[at]
            else:
                row.pop(key, None)

    def __delitem__(self, key: Any) -> None:
        """Its first cells are not kept, so a change stays."""

    def __iter__(self) -> Iterator[Any]:
        return iter(self._carried)

    def __len__(self) -> int:
        return len(self._carried)

    def __contains__(self, key: object) -> bool:
        return key in self._carried

    def _carry(self, key: Any) -> None:
        self._carried[key] = None
        self.rows.leave_out(key)
        self._idle.pop(key, None)

    def _cells(self) -> dict[Any, list[Any]]:
        if len(keys := set(chain.from_iterable(self._watched))) > COLUMNS_MAX:
            return {} if WHOLE in self._carried else {WHOLE: self._watched}
        return {key: list(map(dict.get, self._watched, repeat(key))) for key in keys - self._carried.keys()}


def columns_of(items: Collection[Any]) -> Columns | None:
    """None: these items cannot change."""
    return None if _are_fixed(_spaced(items.values() if isinstance(items, dict) else items)) else Columns(items)


def _rows_of(items: Iterable[Any]) -> Rows:
    """Another process may fill a dictionary in another order."""
    if not isinstance(items, dict):
        return Rows(list(items))
    try:
        keys = sorted(items)
    except TypeError:
        keys = list(items)
    return Rows([items[it] for it in keys], keys)


def _spaced(items: Collection[Any]) -> list[Any]:
    return list(islice(items, 0, None, 1 + len(items) // ITEMS_MAX))


def _are_fixed(items: list[Any]) -> bool:
    kinds = set(map(type, items))
    kinds = set(map(type, chain.from_iterable(items))) if kinds == {tuple} else kinds
    return all(it in CONSTANT or it.__module__.startswith("pathlib") for it in kinds)
