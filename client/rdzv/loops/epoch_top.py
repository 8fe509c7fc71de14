"""Keep what the top of an epoch has computed, for the round that runs those lines again with other weights.

Such results are a threshold, a mask, or the samples that the epoch trains. They stay as they are during the pass, so
they are recorded once. The next round puts them into the objects that its own run of those lines has made.
"""

from __future__ import annotations

import numbers
import os
import zlib
from collections.abc import Collection, Iterable
from contextlib import suppress
from itertools import chain, islice
from pathlib import Path
from typing import Any

from torch import Tensor
from torch.utils.data import Sampler

from rdzv.state import shards, tensors, values
from rdzv.state.changes import checksums, excerpt
from rdzv.state.objects import codec, decoding, reach, tables
from rdzv.state.objects.columns import Columns
from rdzv.state.objects.contents import TableContent
from rdzv.state.objects.graph import ObjectGraph, spelled
from rdzv.state.objects.nodes import LONG, SAMPLED, Node
from rdzv.state.tensors import CONSTANT

INLINE_BYTES = 16 << 10  # each point has a record up to this size. A larger one is a file
KEPT_BYTES = 64 << 20  # of tensors. Further ones may be the epoch's data, and are only compared
COMPARED_ROWS = 1024  # evenly spaced ones
ITEMS_MAX = 1 << 22  # of a container
# What a record has of a container or an object.
ALL, CHOSEN, NUMBERS, TABLE, COMPARED = "all", "chosen", "numbers", "table", "compared"


class EpochTop:
    """The objects with these `names`. Of the loop's `variables`, the top has assigned those in `assigned`."""

    def __init__(
        self, graph: ObjectGraph, names: Collection[str], variables: dict[str, Any], assigned: Collection[str]
    ) -> None:
        self._graph, self._variables, self._assigned = graph, variables, assigned
        self._older = _places_of_older(graph, set(names))
        stems = tuple(it[:-1] + end for it in names if id(graph.named[it]) in self._older for end in ".[")
        self._names = [it for it in names if id(graph.named[it]) not in self._older and not it.startswith(stems)]
        nodes = {
            it: graph.node_of(graph.named[it]) for it in self._names if not isinstance(graph.named[it], tuple | Columns)
        }
        self._nodes = {name: it for name, it in nodes.items() if it is not None}

    def record(self, path: Path) -> bytes | int:
        """Return the record, or its checksum if it is written to this path."""
        if len(data := self._packed()) <= INLINE_BYTES:
            return data
        with suppress(OSError):  # the next round needs it only if its own results differ
            path.write_bytes(data)
        return zlib.crc32(data)

    def put(self, record: bytes | int, path: Path, *, may_resize: bool) -> list[str]:
        """Return the results that differ, and are not put back."""
        data = record if isinstance(record, bytes) else b""
        with suppress(OSError):
            data = data or path.read_bytes()
        if record not in (data, zlib.crc32(data)):
            return [] if record == zlib.crc32(self._packed()) else [f"result (see {path})"]
        members, contents = decoding.unpacked(data)
        kept = (name for name, it in members.items() if it[0] != COMPARED and name in self._nodes)
        other = [it for it in kept if not self._put_members(it, members[it], may_resize)]
        found = self._readable(contents)
        other += [name for name, it in found.items() if not self._put_tensor(name, it, contents[name], may_resize)]
        now = self._compared()
        other += [name for name, it in members.items() if it[0] == COMPARED and now.get(name, it) != it]
        return list(map(spelled, other))

    def _readable(self, names: Iterable[str]) -> dict[str, Tensor]:
        found = ((it, shards.local_of(self._graph.tensors.all[it])) for it in names if it in self._graph.tensors.all)
        return {name: it for name, it in found if tensors.is_readable(it)}

    def _compared(self) -> dict[str, tuple[str, Any]]:
        """Return the records of what cannot be put back: the length of a list of batches, and thousands of new rows."""
        found: dict[str, tuple[str, Any]] = {}
        for name in self._names:
            if type(it := self._graph.named[name]) in (list, tuple) and _begins_with_tensor(it):
                found[name] = COMPARED, len(it)
            elif type(it) is Columns and (rows := it.some(COMPARED_ROWS)) and id(it.item(0)) not in self._older:
                found[name] = COMPARED, zlib.crc32(repr(list(map(_numbers_in, rows))).encode())
        return found

    def _packed(self) -> bytes:
        watch = self._graph.tensors
        members = {name: found for name, it in self._nodes.items() if (found := self._members_of(it)) is not None}
        of_large = set(map(_memory_of, self._readable(watch.large).values()))
        new = {name: it for name, it in self._readable(self._names).items() if _memory_of(it) not in of_large}
        # A point has these too, but a sampler needs its weights before the skip.
        samplers = (it for it in self._graph.named.values() if issubclass(type(it), Sampler))
        owned = (self._graph.names.get(id(part), "") for it in samplers for part in vars(it).values())
        early = self._readable(it for it in owned if it in watch.small or it in watch.large)
        contents, left = dict[str, Any](early), KEPT_BYTES
        for name, it in sorted(new.items(), key=lambda it: it[1].nbytes):
            left -= it.nbytes
            contents[name] = it if left >= 0 else checksums([excerpt(it)])[0]
        return values.encode((self._compared() | members, contents))

    def _members_of(self, node: Node) -> tuple[str, Any] | None:
        """A text in an attribute or a variable may belong to its process."""
        if len(place := node.place) > ITEMS_MAX:
            return None
        if isinstance(place, TableContent):
            return (TABLE, codec.detached(place.owner)) if tables.bytes_in(place.owner) <= KEPT_BYTES else None
        if place is self._graph.named[node.name] and place is not self._variables:
            if _are_constant(items := list(place.items() if node.is_mapping else place)):
                return ALL, items
            if type(place) is list and all(id(it) in self._older for it in items):
                return CHOSEN, [self._older[id(it)] for it in items]
            if len(items) > LONG and all(type(it) is list and _are_constant(it) for it in items):
                return (ALL, items) if sum(map(len, items)) <= ITEMS_MAX else None
        pairs = [it for it in node.pairs() if place is not self._variables or it[0] in self._assigned]
        found = [it for it in pairs if type(it[0]) in CONSTANT and _is_number(it[1])]
        return (NUMBERS, codec.detached(found)) if found and not isinstance(place, set) else None

    def _put_members(self, name: str, record: tuple[str, Any], may_resize: bool) -> bool:
        node, named, (how, saved) = self._nodes[name], self._graph.named, record
        if how == NUMBERS:
            present = dict(node.pairs())
            for key, value in (it for it in decoding.attached(saved) if it[0] in present):
                node.place[key] = value
        elif how == TABLE:
            table, new = named[name], decoding.attached(saved)
            if table.shape != new.shape and not (may_resize and tables.is_of_pandas(new)):
                return False
            if not getattr(table, "equals", lambda _: False)(new):
                tables.overwrite(table, new)
            node.place.begin()
        elif not may_resize and len(saved) != len(node.place):
            return False
        elif how == CHOSEN:
            with suppress(LookupError):  # this process has found one of them under another name
                node.place[:] = [named[of] if at is None else named[of][at] for of, at in saved]
        elif not _has_lost_file(saved):
            node.place.clear()
            extend = node.place.update if hasattr(node.place, "update") else node.place.extend
            extend(dict(saved) if node.is_mapping else saved)
        node.begin_anew()
        if node.columns is not None:
            node.columns.reset(node.first)
            node.columns.begin(self._graph.names)
        return True

    def _put_tensor(self, name: str, tensor: Tensor, saved: Tensor | int, may_resize: bool) -> bool:
        if not isinstance(saved, Tensor):
            return saved in checksums([excerpt(tensor)])
        if tensors.same_bits(saved := saved.to(tensor.device), tensor):
            return True
        value, fits = self._graph.named[name], saved.shape == tensor.shape
        whole = tensor.untyped_storage().nbytes() if isinstance(value, Tensor) else getattr(value.base, "nbytes", 0)
        if fits and whole <= tensor.nbytes:  # otherwise it may be a slice of the data
            tensors.writable(tensor).copy_(saved)
            return True
        return (fits or may_resize) and self._graph.rebind(name, saved)


def _places_of_older(graph: ObjectGraph, new: set[str]) -> dict[int, tuple[str, int | None]]:
    """Return the objects that the top has only chosen, by id: their name, or that of their list and their index."""
    places: dict[int, tuple[str, int | None]] = {
        id(it): (name, None) for name, it in graph.named.items() if name not in new
    }
    made = [graph.named[it] for it in new]
    wanted = set(map(id, chain(made, *(it for it in made if type(it) is list and not _are_constant(it[:1])))))
    for name, rows in graph.named.items():
        if name not in new and type(rows) is list and len(rows) > LONG and not _are_constant(rows[:1]):
            places |= {key: (name, at) for at, key in enumerate(map(id, rows)) if key in wanted}
    return places


def _numbers_in(value: Any, depth: int = 3) -> object:
    if (tensor := reach.as_tensor(value)) is not None:
        return tensors.is_readable(tensor) and tensors.bytes_of(tensors.sample(tensor, tensors.SAMPLE))
    if not isinstance(value, dict | list | tuple) or not depth:
        return value if _is_number(value) else None
    members = value.values() if isinstance(value, dict) else value
    return [_numbers_in(it, depth - 1) for it in islice(members, tensors.SAMPLE)]


def _begins_with_tensor(value: Any, depth: int = 3) -> bool:
    if type(value) not in (list, tuple, dict) or not depth:
        return reach.as_tensor(value) is not None
    return _begins_with_tensor(next(iter(value.values() if type(value) is dict else value), None), depth - 1)


def _memory_of(tensor: Tensor) -> int:
    return int(tensor.untyped_storage().data_ptr())


def _has_lost_file(items: list[Any]) -> bool:
    """Return whether these name a temporary file of the last round."""
    parts = chain.from_iterable(it if type(it) in (tuple, list) else [it] for it in items[:SAMPLED])
    return any(type(it) is str and it.startswith("/") and not os.path.exists(it) for it in parts)


def _is_number(value: object) -> bool:
    if type(value) is tuple:
        return 0 < len(value) <= SAMPLED and all(map(_is_number, value))
    return issubclass(type(value), numbers.Number) and type(value).__module__ in ("builtins", "numpy")


def _are_constant(items: list[Any]) -> bool:
    kinds = set(map(type, items))
    return CONSTANT.issuperset(map(type, chain.from_iterable(items)) if kinds == {tuple} else kinds)
