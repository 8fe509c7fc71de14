"""Notice that loads change large data, without a look at all of it.

A loader's process lasts for one epoch, and Python's count of references makes it copy each page that it looks at. It
can only name a change of large data in any case. So it compares the rows with the indexes of a batch, and those at both
ends. Loads that change their rows under other indexes get to one of these in time.
"""

from __future__ import annotations

from collections.abc import Iterable, Reversible
from itertools import islice
from typing import Any

from torch import Tensor

from rdzv.compat import torch_private
from rdzv.rescue.observer import memory, tables
from rdzv.rescue.observer.digests import Digest
from rdzv.state.policy import GLANCED_BYTES, ROW_WORK, SAMPLED


class RowProbe:
    """Some rows of a long container, of a tensor, of an array or of a table."""

    def __init__(self, value: Any, *, is_shared: bool = False) -> None:
        """`is_shared`: other processes may change it, so only the changes during a load count."""
        self.value, self._is_shared, self._digest = value, is_shared, Digest()
        self._count = 0  # of rows at each end
        self._first: tuple[object, int] = None, 0
        self._parts = [value]
        if tables.is_of_pandas(value):
            self._digest.of([value], large := list[Any]())
            self._parts = [it.T for it in large]
        self._parts = [it for it in self._parts if it not in self._digest.files and getattr(it, "ndim", 1) > 0]

    @property
    def length(self) -> int:
        return max(map(len, self._parts), default=0)

    def begin(self, work: int) -> None:
        """Take the data as it is now for unchanged. `work`: of a comparison."""
        if self._parts and not self._is_shared:
            self._digest.of(row for it in self._parts for row in _ends_of(it, 1))
            self._count = max(1, work // (self._digest.work + ROW_WORK))
        self._first = self._outline(), self._ends()

    def is_unchanged(self, *, with_rows: bool) -> bool:
        """Without rows, this compares only the length and torch's count of changes."""
        outline, ends = self._first
        return self._is_shared or (self._outline() == outline and (not with_rows or self._ends() == ends))

    def rows(self, indexes: object) -> int:
        """Return a checksum of the rows that a batch with these indexes is likely to load."""
        keys: list[Any] = indexes[:SAMPLED] if type(indexes) is list else [indexes]
        keys = [it if type(it) in (int, str) else int(it) for it in keys if type(it) is str or _is_integer(it)]
        return self._digest.of(row for it in self._parts for row in _rows_of(it, keys))

    def _outline(self) -> object:
        value = self.value
        return (value.shape, torch_private.version(value)) if isinstance(value, Tensor) else len(value)

    def _ends(self) -> int:
        table = self._digest.of([self.value], []) if tables.is_of_pandas(self.value) else 0
        return table ^ self._digest.of(row for it in self._parts for row in _ends_of(it, self._count))


def _is_integer(index: object) -> bool:
    return type(index) is int or type(index).__name__ in ("int32", "int64")


def _has_elements(value: object) -> bool:
    return isinstance(value, Tensor) or memory.is_array(value)


def _ends_of(part: Any, count: int) -> list[Any]:
    if _has_elements(part):
        return [_cut(part[:count]), _cut(part[len(part) - count :])]
    items: Iterable[Any] = part.items() if isinstance(part, dict) else part
    return [*islice(items, count), *islice(reversed(items) if isinstance(items, Reversible) else (), count)]


def _rows_of(part: Any, keys: list[Any]) -> list[Any]:
    if isinstance(part, dict):
        return [dict.get(part, it) for it in keys]
    keys = [it for it in keys if type(it) is int and 0 <= it < len(part)]
    if _has_elements(part):
        return [_cut(part[it : it + 1]) for it in keys]
    return [part[it] for it in keys] if type(part) in (list, tuple) else []


def _cut(rows: Any) -> Any:
    """Return the beginning of some rows of a tensor or an array. One row may have most of its elements."""
    for axis in range(1, rows.ndim):
        length = 1 + rows.shape[axis] * GLANCED_BYTES * len(rows) // max(1, rows.nbytes)
        rows = rows[(slice(None),) * axis + (slice(length),)]
    return rows
