"""Keep what the top of an epoch has computed, for the round that runs those lines again with other weights.

Such results are a threshold, a mask, or the samples that the epoch trains. They stay as they are during the pass, so
they are recorded once. The next round puts them into the objects that its own run of those lines has made.
"""

from __future__ import annotations

import numbers
import zlib
from collections.abc import Collection
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Any

from torch import Tensor

from rdzv.state import shards, tensors, values
from rdzv.state.changes import checksums
from rdzv.state.errors import Refused
from rdzv.state.objects import codec, decoding
from rdzv.state.objects.graph import ObjectGraph, spelled
from rdzv.state.objects.nodes import Node
from rdzv.state.tensors import CONSTANT

INLINE_BYTES = 16 << 10  # each point has a record up to this size. A larger one is a file
KEPT_BYTES = 64 << 20  # of tensors. Further ones may be the epoch's data, and are only compared
ITEM_BYTES = 16  # what an item of a container counts for


class EpochTop:
    """The objects with these `names`. Of the loop's `variables`, the top has assigned those in `assigned`."""

    def __init__(
        self, graph: ObjectGraph, names: Collection[str], variables: dict[str, Any], assigned: Collection[str]
    ) -> None:
        self._graph, self._variables, self._assigned = graph, variables, assigned
        self._nodes = {it: node for it in names if (node := graph.node_of(graph.named[it])) is not None}
        found = {it: shards.local_of(graph.tensors.all[it]) for it in names if it in graph.tensors.all}
        self._tensors = {
            name: it for name, it in found.items() if tensors.is_readable(it) and name not in graph.tensors.large
        }

    def record(self, path: Path) -> bytes | int:
        """Return the record, or its checksum if it is written to this path."""
        if len(data := self._packed()) <= INLINE_BYTES:
            return data
        with suppress(OSError):  # the next round needs it only if its own results differ
            path.write_bytes(data)
        return zlib.crc32(data)

    def put(self, record: bytes | int, path: Path) -> None:
        """Raises Refused if a result differs, and cannot be put back."""
        if record in (data := self._packed(), zlib.crc32(data)):
            return
        with suppress(OSError):
            data = record if isinstance(record, bytes) else path.read_bytes()
        if record not in (data, zlib.crc32(data)):
            raise Refused(f"the top of its epoch has other results than before, and {path} does not have them")
        members, contents = decoding.unpacked(data)
        for name in members.keys() & self._nodes.keys():
            self._put_members(self._nodes[name], *members[name])
        for name in sorted(contents.keys() & self._tensors.keys()):
            self._put_tensor(name, contents[name])

    def _packed(self) -> bytes:
        members = {name: found for name, it in self._nodes.items() if (found := self._members_of(it)) is not None}
        contents, left = dict[str, Any](), KEPT_BYTES
        for name, it in sorted(self._tensors.items(), key=lambda it: it[1].nbytes):
            left -= it.nbytes
            contents[name] = it if left >= 0 else checksums([it])[0]
        return values.encode((members, contents))

    def _members_of(self, node: Node) -> tuple[bool, Any] | None:
        """Return whether these are all members, and the members. A text in an object may be a path of its process."""
        place = node.place
        if place is self._graph.named[node.name] and place is not self._variables:
            if len(place) * ITEM_BYTES > KEPT_BYTES:
                return None
            if _are_constant(items := list(place.items() if node.is_mapping else place)):
                return True, items
        pairs = [it for it in node.pairs() if place is not self._variables or it[0] in self._assigned]
        found = [it for it in pairs if type(it[0]) in CONSTANT and _is_number(it[1])]
        return (False, codec.detached(found)) if found and not isinstance(place, set) else None

    def _put_members(self, node: Node, are_all: bool, saved: Any) -> None:
        if are_all:
            node.place.clear()
            extend = node.place.update if hasattr(node.place, "update") else node.place.extend
            extend(dict(saved) if node.is_mapping else saved)
        else:
            present = dict(node.pairs())
            for key, value in (it for it in decoding.attached(saved) if it[0] in present):
                node.place[key] = value
        node.begin_anew()

    def _put_tensor(self, name: str, saved: Tensor | int) -> None:
        tensor = self._tensors[name]
        if isinstance(saved, Tensor) and saved.shape == tensor.shape:
            tensors.writable(tensor).copy_(saved)
        elif isinstance(saved, Tensor) and tensor is self._graph.named[name]:
            tensor.data = saved.to(tensor.device)
        elif isinstance(saved, Tensor) or [saved] != checksums([tensor]):
            raise Refused(
                f"the top of its epoch has made another {spelled(name)} than before. Make it in a step, or at the end "
                "of the epoch before"
            )


def _is_number(value: object) -> bool:
    if type(value) is tuple:
        return 0 < len(value) <= codec.CHUNK and all(map(_is_number, value))
    return issubclass(type(value), numbers.Number) and type(value).__module__ in ("builtins", "numpy")


def _are_constant(items: list[Any]) -> bool:
    kinds = set(map(type, items))
    return CONSTANT.issuperset(map(type, chain.from_iterable(items)) if kinds == {tuple} else kinds)
