"""Named tables of named records, in memory. A subclass makes them durable."""

from __future__ import annotations

import abc
from collections.abc import Mapping
from typing import TypeAlias

Changes: TypeAlias = dict[str, dict[str, bytes | None]]  # by table and name; None removes a record


class TableSet(abc.ABC):
    def __init__(self) -> None:
        self._tables: dict[str, dict[str, bytes]] = {}  # with the changes that are not durable yet
        self.trouble = ""  # why the last write failed

    @abc.abstractmethod
    async def read(self, table: str) -> dict[str, bytes]:
        """Return the records of a table."""

    @abc.abstractmethod
    async def write(self, changes: Mapping[str, Mapping[str, bytes | None]]) -> None:
        """Make all changes at once."""

    def names(self, prefix: str) -> list[str]:
        """Return the names of the tables that begin with this prefix."""
        return [table for table in self._tables if table.startswith(prefix)]

    def removal(self, *tables: str) -> Changes:
        """Return the changes that remove these tables."""
        return {table: dict.fromkeys(self._tables[table]) for table in tables if table in self._tables}

    def _apply(self, changes: Mapping[str, Mapping[str, bytes | None]]) -> None:
        for table, records in changes.items():
            kept = self._tables.setdefault(table, {})
            for name, data in records.items():
                if data is None:
                    kept.pop(name, None)
                else:
                    kept[name] = data
            if not kept:
                del self._tables[table]


def merge(into: Changes, changes: Mapping[str, Mapping[str, bytes | None]]) -> None:
    for table, records in changes.items():
        into.setdefault(table, {}).update(records)
