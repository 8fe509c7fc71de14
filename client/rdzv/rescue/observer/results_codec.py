"""The codec for the results of an epoch's top. It has a budget, and short forms for long lists."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain, islice
from pathlib import PosixPath
from typing import Any, NoReturn

from torch import Tensor

from rdzv.rescue.observer import memory, reach, spans, tables
from rdzv.rescue.observer.aliases import Owner
from rdzv.rescue.observer.codec import NEW, PROCESS_LOCAL, Encoded, Encoder, Uncarried
from rdzv.rescue.observer.columns import Columns
from rdzv.rescue.observer.decoding import Decoder
from rdzv.rescue.observer.graph import ObjectGraph
from rdzv.rescue.observer.rows import Rows
from rdzv.state import shards, tensors
from rdzv.state.policy import KEPT_BYTES, KEPT_OBJECTS, PATHS
from rdzv.state.tensors import CONSTANT


class TopEncoder(Encoder):
    """`older` has the names of the objects that the top has not made, by id. `others` gets the other ones."""

    def __init__(self, graph: ObjectGraph, older: Mapping[int, str]) -> None:
        super().__init__(graph.named, older, lambda _: False)
        self.owners = graph.tensors.owners
        self.bytes_left, self._objects_left = KEPT_BYTES, KEPT_OBJECTS
        self.columns = {name: it for name in older.values() if type(it := graph.named[name]) is Columns}
        self._unread, self._files = dict(self.columns), memory.MappedFiles()

    def define(self, value: Any, name: str) -> Any:
        """Return the entry of a table for a named object. Raises Uncarried."""
        return self._mutable(value, name)

    def drop(self) -> None:
        """Take back all since the last `take`."""
        self._objects_left, self.result = self._objects_left + len(self.result.table), Encoded()

    def owner_of(self, value: object) -> str | None:
        """Return the name of the older columns that have this row."""
        return next((name for name, it in self.columns.items() if id(value) in it.rows.ids), None)

    def encode(self, value: Any, key: str) -> Any:
        if type(value) in CONSTANT or id(value) in self._names or (owner := self.owner_of(value)) is None:
            return super().encode(value, key)
        mark, (number,) = self._rows(owner).numbers([value], is_sorted=True)
        return "item", owner, mark, number

    def items(self, found: Iterable[Any], key: str) -> list[Any]:
        kinds = set(map(type, found := list(found)))
        if len(found) > PATHS and kinds == {tuple} and CONSTANT.issuperset(map(type, chain.from_iterable(found))):
            return [("tuples", found)]
        if not CONSTANT.issuperset(kinds):
            if (owner := self.owner_of(found[0])) and self.columns[owner].rows.ids.issuperset(map(id, found)):
                return [("items", owner, *self._rows(owner).numbers(found, is_sorted=True))]
            if len(found) > self._objects_left:
                _refuse()
        return super().items(found, key)

    def _rows(self, owner: str) -> Rows:
        if self._unread.pop(owner, None) is not None:  # the top may have changed a column
            for at in range(self.columns[owner].slices):
                self.columns[owner].has_changed(at)
        return self.columns[owner].rows

    def _owner_of(self, local: Tensor, key: str) -> Owner | None:
        """A result has a name, so it may be its own owner."""
        assert self.owners is not None
        owner = self.owners.find(local)
        if owner is None or owner.is_moment:
            return owner
        is_itself = key in (owner.name, f"{owner.name} elements{NEW}")
        value = self._named[owner.name]
        return owner if not is_itself and (id(value) in self._names or id(value) in self.others) else None

    def _is_alias(self, value: Any, key: str) -> bool:
        if (tensor := reach.as_tensor(value)) is None or not spans.has_memory(local := shards.local_of(tensor)):
            return False
        return self._owner_of(local, key) is not None

    def _mutable(self, value: Any, key: str) -> Any:
        self._objects_left -= 1
        is_mapped = type(value).__name__ != "memmap" and self._files.unchanged_place_of(value)
        if self._objects_left < 0 or (size_of(value) > self.bytes_left and not self._is_alias(value, key)) or is_mapped:
            _refuse()
        return _refuse() if (found := super()._mutable(value, key)) is PROCESS_LOCAL else found


class TopDecoder(Decoder):
    """`made` has the present objects that stand for keys of the table. `moved`: see `moved_folders`."""

    def __init__(
        self, graph: ObjectGraph, table: Mapping[str, Any], made: dict[str, Any], moved: Mapping[str, str]
    ) -> None:
        super().__init__(graph.named, table, graph.reusable_moments(), _refuse)
        self._made, self._moved = made, moved

    def is_alias(self, key: str) -> bool:
        """Return whether the tensor or array with this key was saved as a place in another one."""
        match self._table[key]:
            case "array", ("new", elements), *_:
                return self.is_alias(elements)
            case definition:
                return definition[0] in ("alias", "view", "moment")

    def another(self, key: str) -> Any:
        """Return a new object, even if a present one stands for this key."""
        return self._define(f"{key} again", self._table[key])

    def _define(self, key: str, data: tuple[Any, ...]) -> Any:
        return _refuse() if data[0] in ("members", "indexes") else super()._define(key, data)

    def decode(self, data: Any) -> Any:
        found = super().decode(data)
        for old, new in self._moved.items() if type(found) in (str, PosixPath) else ():
            if f"{found}/".startswith(f"{old}/"):
                return type(found)(new + str(found)[len(old) :])
        return found

    def items(self, found: list[Any]) -> list[Any]:
        match found:
            case [("tuples", rows)]:
                return [tuple(self.items(list(it))) for it in rows] if self._moved else list(rows)
            case [("items", owner, mark, numbers)]:
                return list(map(self.decode(("named", owner)).rows.find(mark).__getitem__, numbers))
            case _:
                return list(map(self.decode, found)) if self._moved else super().items(found)


def size_of(value: Any) -> int:
    """Return the bytes of a tensor, an array or a table, and 0 for all else."""
    if tables.is_table(value):
        return tables.bytes_in(value)
    return int(value.nbytes) if tensors.is_plain(value) or type(value).__name__ in ("ndarray", "memmap") else 0


def paths_in(value: Any, place: str, depth: int = 2) -> Iterator[tuple[str, str]]:
    """Yield some texts that may be paths, each after its place."""
    if type(value) in (str, PosixPath) and "/" in (text := str(value)) and len(text) < 1024:
        yield place, text
    elif type(value) in (dict, list, tuple) and depth:
        for key, it in islice(value.items() if type(value) is dict else enumerate(value), PATHS):
            yield from paths_in(it, f"{place}[{key if type(key) in CONSTANT else ''}]", depth - 1)


def moved_folders(saved: Mapping[str, str], present: Mapping[str, str]) -> dict[str, str]:
    """Return the temporary folders and files that are gone, with those that this round has made in their place."""
    moved: dict[str, str] = {}
    for old, new in ((it.split("/"), present[place].split("/")) for place, it in saved.items() if place in present):
        starts = (("/".join(old[:at]), "/".join(new[:at])) for at in range(1, 1 + len(old) * (len(old) == len(new))))
        moved.update(islice((it for it in starts if os.path.exists(it[1]) and not os.path.exists(it[0])), 1))
    return moved


def _refuse(*_: object) -> NoReturn:
    raise Uncarried("a result that is only compared")
