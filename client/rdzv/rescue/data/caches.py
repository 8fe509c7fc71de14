"""Tell the caches of a data set from its state, by what its loads do to them.

A dictionary is a *cache* while loads only add open files to it, or the pieces of a word as a tokenizer does, or the
very samples that they return without a random number. So is a list with a place for each sample, in which they only
replace None. The next round adds the same values, so no rescue needs them.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, compress, count, islice
from operator import is_, is_not
from types import MethodType
from typing import Any

from torch.utils.data import IterableDataset

from rdzv.state.changes import is_audit
from rdzv.state.objects import codec, reach, tables
from rdzv.state.objects.digests import Digest
from rdzv.state.objects.graph import GraphPart, ObjectGraph
from rdzv.state.objects.nodes import LONG, Node

LIST_LOADS = 128  # after which a long list that is still unchanged is no cache. Each look compares all its items
_NUMBERS = (int, float, bool, type(None))  # one that a load returns may be the same object as a count


@dataclass
class _Cache:
    name: str
    place: Any
    values: list[object]
    gaps: int = 0  # of a list
    entries: dict[int, tuple[Any, object, int]] = field(default_factory=dict)  # key, value and sum, by a returned id

    def take_new(self, *, is_audit: bool, has_samples: bool) -> list[tuple[Any, object]] | None:
        """Return the entries since the last call. None: older ones have been replaced or removed."""
        place, known = self.place, self.values
        if type(place) is list:
            new = _filled(known, place) if is_audit or (self.gaps and has_samples) else []
            for at, it in new or ():
                known[at], self.gaps = it, self.gaps - 1
            return new if len(known) == len(place) else None
        new = list(islice(reversed(place.items()), max(0, len(place) - len(known))))[::-1]
        known += (it for _, it in new)
        return new if len(known) == len(place) and (not is_audit or all(map(is_, known, place.values()))) else None

    def is_intact(self, returned: Iterable[int]) -> bool:
        find = self.place.__getitem__ if type(self.place) is list else self.place.get
        entries = {id(it): it for it in map(self.entries.get, returned) if it is not None}
        return all(find(key) is it and _sum_of(it) == checksum for key, it, checksum in entries.values())


class Caches:
    """Hides the caches of a graph from it. `misused` names one that has turned out to be state."""

    def __init__(self, graph: ObjectGraph) -> None:
        self._graph, self._loads, self.misused = graph, 0, ""
        self._found: list[_Cache] = []
        self._lists_until = 0
        self._watch([])

    def look(self) -> None:
        """Call this when the graph has got other objects."""
        nodes = self._graph.section(GraphPart.OBJECTS).nodes.values()
        held = {id(part) for it in nodes if self._found and not it.is_long for _, part in it.pairs()}
        for it in (it for it in self._found if id(it.place) not in held):
            self._graph.release(it.place)
        self._found = [it for it in self._found if id(it.place) in held]
        found = (it for it in nodes if it.place is self._graph.named[it.name] and not it.name.endswith("]"))  # no rows
        self._watch([it for it in found if isinstance(it.place, dict) or self._has_gaps_for_samples(it)])
        self._lists_until = self._loads + LIST_LOADS

    @property
    def places(self) -> list[object]:
        return [it.place for it in self._found]

    @property
    def may_have_any(self) -> bool:
        return bool(self._nodes or self._found)

    def after_load(self, samples: list[object], has_drawn: Callable[[], bool]) -> None:
        self._loads += 1
        grown = [it for it in self._lists if samples and it.changed()]
        if self._sizes != list(map(len, self._places)):
            grown = [it for it, size in zip(self._nodes, self._sizes, strict=True) if len(it.place) != size] + grown
        ids = set(map(id, chain(samples, *map(_members_of, samples)))) if grown or self._found else set()
        returned = ids if ids and not has_drawn() else set()
        if grown:
            self._find(set(grown), returned)
        if self._loads == self._lists_until:
            self._watch([it for it in self._nodes if it.is_mapping or len(it.place) <= LONG])
        for it in self._found:
            new = it.take_new(is_audit=is_audit(self._loads), has_samples=bool(samples))
            if new is None or not (it.is_intact(ids) and _can_be_made_again(new, returned)):
                self.misused = it.name
            for key, value in new or ():
                if parts := _returned_parts(value, returned):
                    it.entries |= dict.fromkeys(parts, (key, value, _sum_of(value)))

    def put_off(self) -> None:
        """Call this after loads that were not followed. A dictionary that has gained arrays gets its chance with its
        next entry."""
        for it in self._nodes:
            if it.is_mapping and any(_has_array(it.place.get(key)) for key in it.changed() if key not in it.first):
                it.begin_anew()
        self._watch(self._nodes)

    def _find(self, grown: set[Node], returned: set[int]) -> None:
        """A container gets one chance, when it first gains an entry."""
        for it in (it for it in self._nodes if it in grown and not it.dirty):
            if it.is_mapping:
                first, keys = list(it.first.values()), it.changed()
                new = [(key, it.place[key]) for key in keys] if it.first.keys().isdisjoint(keys) else None
            else:
                first, new = list(it.first), _filled(it.first, it.place)
            if new is not None and _can_be_made_again(new, returned):
                self._found.append(_Cache(it.name, it.place, first, sum(at is None for at in first)))
                self._graph.hide([it.place])
        self._watch([it for it in self._nodes if it not in grown])

    def _has_gaps_for_samples(self, node: Node) -> bool:
        """A list of another length may be a buffer of the last samples."""
        if type(node.place) is list and any(it is None for it in node.place[-LONG:]):
            with suppress(Exception):  # its owner may have no length
                owner = self._graph.named[node.name.rpartition(".")[0]]
                return not isinstance(owner, IterableDataset) and len(owner) == len(node.place)
        return False

    def _watch(self, nodes: list[Node]) -> None:
        self._nodes, self._places = nodes, [it.place for it in nodes]
        self._sizes, self._lists = list(map(len, self._places)), [it for it in nodes if not it.is_mapping]


def _has_array(value: object) -> bool:
    parts = value.values() if isinstance(value, dict) else value if isinstance(value, list | tuple) else [value]
    return any(getattr(it, "ndim", 0) for it in parts)


def is_handle(value: object) -> bool:
    """Return whether this belongs to its process, as an open file or a database does. An object that only has such a
    member may have state beside it."""
    if isinstance(value, partial | MethodType) or tables.is_image(value):
        return False
    encoder = codec.Encoder({}, {}, codec.always)
    try:
        encoder.encode(value, "")
    except codec.Uncarried:
        return (hasattr(value, "read") and hasattr(value, "seek")) or reach.is_native_data(value)
    [own, *_] = *encoder.result.table.values(), ("constant",)
    return own is codec.KEPT or own[0] == "memmap"


def _can_be_made_again(new: Iterable[tuple[object, object]], returned: set[int]) -> bool:
    return all(_returned_parts(it, returned) or _is_split(key, it) or is_handle(it) for key, it in new)


def _is_split(word: object, pieces: object) -> bool:
    return type(word) is str and type(pieces) is str and word == re.sub(" |</w>|@@", "", pieces)


def _returned_parts(entry: object, returned: set[int]) -> list[int]:
    """Return the id of an entry that a load has returned, or those of its members if it has returned them all."""
    parts = [entry] if id(entry) in returned else _members_of(entry)
    return [id(it) for it in parts if type(it) not in _NUMBERS] if returned.issuperset(map(id, parts)) else []


def _members_of(sample: Any) -> Collection[object]:
    return sample.values() if type(sample) is dict else sample if type(sample) is tuple else ()


def _filled(old: list[object], new: list[object]) -> list[tuple[Any, object]] | None:
    """Return the items that have replaced None, after their indexes. None: the list has other changes."""
    changed = list(compress(count(), map(is_not, old, new)))
    return (
        [(at, new[at]) for at in changed] if len(old) == len(new) and all(old[at] is None for at in changed) else None
    )


def _sum_of(sample: object) -> int:
    return Digest(()).of([sample])
