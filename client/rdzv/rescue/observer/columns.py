"""Carry changes inside the items of a long container, which are too many to give each one a node.

The members of all items under one key are a *column*. Once one of them has changed, the whole column is carried.
The items are compared in slices, each of which has a checksum for each key.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Iterable, Iterator, Mapping
from itertools import chain, compress, islice, repeat
from typing import Any

from rdzv.rescue.observer import allowance
from rdzv.rescue.observer.codec import Uncarried
from rdzv.rescue.observer.contents import SweptContent
from rdzv.rescue.observer.digests import Digest
from rdzv.rescue.observer.rows import WHOLE, Mark, Rows, as_records
from rdzv.rescue.observer.sweep import Readings
from rdzv.state.policy import COLUMNS_MAX, ITEMS_MAX, LONG, SAMPLED, SLICE_WORK
from rdzv.state.tensors import CONSTANT

CHANGED_ITEM = "a change deep inside one of its items"


class Columns(SweptContent):
    """Watches the rows of a long list or dictionary, key by key.

    Its members are the columns that have changed: a mark, the numbers of the rows that have the key, their cells.
    """

    def __init__(self, items: Iterable[Any]) -> None:
        self.rows = Rows([])
        self.reset(items)

    def reset(self, items: Iterable[Any] = ()) -> None:
        """Follow other items, from the next `begin` on."""
        self.rows.basis.clear()  # so no reference to one of the old ones holds
        self.rows = _rows_of(items)
        self._records: tuple[Mark, list[dict[Any, Any]]] = (), []
        self._watched: list[Any] = []
        self._readings, self._step, self._work = Readings(0), 1, 0
        self._carried: dict[Any, None] = {}

    @property
    def work(self) -> int:
        return self._work

    @property
    def slices(self) -> int:
        return max(1, len(self._readings.first))

    def begin(self, named: Container[int]) -> None:
        self.rows.names = dict(named) if isinstance(named, Mapping) else {}
        self._watched, self._digest = self.rows.items, Digest(self.rows.names)
        work = self._digest.work_of_one(self._watched[:: 1 + len(self._watched) // SAMPLED])
        self._step, self._work = max(1, SLICE_WORK // work), work * len(self._watched)
        self._readings = Readings(-(-len(self._watched) // self._step))
        self._readings.begin(self._read, allowance.share())

    def rows_with(self, value: object) -> Rows | None:
        """Return the rows if other objects may refer to this one of them. Of very many, only after a change."""
        is_item = (self._carried or len(self.rows.items) <= ITEMS_MAX) and id(value) in self.rows.ids
        return self.rows if is_item and WHOLE not in as_records([value])[0] else None

    def has_changed(self, at: int = 0) -> bool:
        if at >= len(self._readings.first) or self._readings.hold(at, now := self._read(at)):
            return False
        first = self._readings.first[at]
        changed = [key for key in now | first if key not in self._carried and now.get(key) != first.get(key)]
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

    def _read(self, at: int) -> dict[Any, int]:
        """Return the checksums of the columns of a slice that are not carried."""
        items, names = self._watched[at * self._step : (at + 1) * self._step], self.rows.names
        rows = as_records([it for it in items if id(it) not in names])
        if len(keys := set(chain.from_iterable(rows))) > COLUMNS_MAX:
            return {} if WHOLE in self._carried else {WHOLE: self._digest.of(rows)}
        return {key: self._digest.of(map(dict.get, rows, repeat(key))) for key in keys - self._carried.keys()}


def columns_of(items: Collection[Any]) -> Columns | None:
    """None: these items cannot change."""
    found = items.values() if isinstance(items, dict) else items
    is_fixed = _are_fixed(list(islice(found, 1))) and _are_fixed(_spaced(found))
    return None if is_fixed else Columns(items)


def _rows_of(items: Iterable[Any]) -> Rows:
    return Rows(list(items.values()), list(items)) if isinstance(items, dict) else Rows(list(items))


def _spaced(items: Collection[Any]) -> list[Any]:
    step = 1 + len(items) // LONG
    return items[::step] if type(items) is list else list(islice(items, 0, None, step))


def _are_fixed(items: list[Any]) -> bool:
    kinds = set(map(type, items))
    kinds = set(map(type, chain.from_iterable(items))) if kinds == {tuple} else kinds
    return all(it in CONSTANT or it.__module__.startswith("pathlib") for it in kinds)
