"""Read the members of a capture without the objects that it is of."""

from __future__ import annotations

from collections.abc import Container, Mapping
from dataclasses import dataclass
from typing import Any

from rdzv.rescue.observer.codec import PROCESS_LOCAL
from rdzv.rescue.observer.decoding import Decoder
from rdzv.rescue.observer.nodes import ABSENT, ALL, ORDER
from rdzv.rescue.observer.sections import entries_and_table


@dataclass(frozen=True)
class Elsewhere:
    """Stands for a large tensor, or for an object that the script makes."""

    name: str


class _AllElsewhere(dict[str, Any]):
    def __contains__(self, name: object) -> bool:
        return True

    def __missing__(self, name: str) -> Elsewhere:
        return Elsewhere(name)


class StoredMembers:
    """The members that had changed, or are always carried. All calls raise Uncarried."""

    def __init__(self, captures: Mapping[str, Any]) -> None:
        self._entries, table = entries_and_table(captures.values())
        self._decoder = Decoder(_AllElsewhere(), table, {}, lambda iterable, _: iter(iterable))
        for key, (kind, *fields) in table.items():
            if kind in ("shard", "view", "alias", "wrapper") or (kind == "tensor" and fields[-1] is None):
                self._decoder.keep({key: Elsewhere(key)})

    def of_mapping(self, name: str) -> dict[Any, Any]:
        decode = self._decoder.decode
        entries = (entry for entry in self._entries.get(name, ()) if entry[0] != ORDER)
        return {decode(key): decode(data) for key, data in entries if data not in (ABSENT, PROCESS_LOCAL)}

    def keys_of(self, name: str) -> Container[Any]:
        """Return the keys of a mapping whose members a restore assigns."""
        keys = [key for key, _ in self._entries.get(name, ())]
        return _AllElsewhere() if ALL in keys else keys

    def of_list(self, name: str) -> list[Any] | None:
        """Return None if it has not changed."""
        how, items = self._entries.get(name, ("", ()))
        return self._decoder.items(items) if how == "items" else None
