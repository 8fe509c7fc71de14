"""Tell the caches of a data set from its state, by what its loads do to them.

A dictionary is a *cache* while loads only add open files to it, or the pieces of a word as a tokenizer does, or the
very samples that they return without a random number. The next round adds the same values, so no rescue needs them.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, islice
from operator import is_
from types import MethodType
from typing import Any

from rdzv.state.changes import is_audit
from rdzv.state.objects import codec, tables
from rdzv.state.objects.digests import Digest
from rdzv.state.objects.graph import GraphPart, ObjectGraph
from rdzv.state.objects.nodes import Node


@dataclass
class _Cache:
    name: str
    place: dict[Any, Any]
    values: list[object]
    sums: dict[int, int] = field(default_factory=dict)  # of its samples, by id


class Caches:
    """Hides the caches of a graph from it. `misused` names one that has turned out to be state."""

    def __init__(self, graph: ObjectGraph) -> None:
        self._graph, self._loads, self.misused = graph, 0, ""
        self._found: list[_Cache] = []
        self._watch([])

    def look(self) -> None:
        """Call this when the graph has got other objects."""
        nodes = self._graph.section(GraphPart.OBJECTS).nodes.values()
        held = {id(part) for it in nodes if self._found and not it.is_long for _, part in it.pairs()}
        for it in (it for it in self._found if id(it.place) not in held):
            self._graph.release(it.place)
        self._found = [it for it in self._found if id(it.place) in held]
        found = (it for it in nodes if it.place is self._graph.named[it.name] and isinstance(it.place, dict))
        self._watch([it for it in found if not it.name.endswith("]")])  # those are rows

    @property
    def may_have_any(self) -> bool:
        return bool(self._nodes or self._found)

    def after_load(self, samples: list[object], has_drawn: Callable[[], bool]) -> None:
        self._loads, has_grown = self._loads + 1, self._sizes != list(map(len, self._places))
        samples = _with_parts(samples) if has_grown or self._found else []
        returned = set(map(id, samples)) if samples and not has_drawn() else set()
        if has_grown:
            self._find(returned)
        for it in self._found:
            new = list(islice(reversed(it.place.items()), max(0, len(it.place) - len(it.values))))[::-1]
            is_intact = all(it.sums[id(at)] == _sum_of(at) for at in samples if id(at) in it.sums)
            it.values += (at for _, at in new)
            it.sums |= {id(at): _sum_of(at) for _, at in new if id(at) in returned}
            is_intact &= not is_audit(self._loads) or all(map(is_, it.values, it.place.values()))
            if not (is_intact and len(it.values) == len(it.place) and _can_be_made_again(new, returned)):
                self.misused = it.name

    def _find(self, returned: set[int]) -> None:
        """A dictionary gets one chance, when its size first changes."""
        grown = [it for it, size in zip(self._nodes, self._sizes, strict=True) if len(it.place) != size]
        for it in (it for it in grown if not it.dirty and it.first.keys().isdisjoint(it.changed())):
            if _can_be_made_again(((key, it.place[key]) for key in it.changed()), returned):
                self._found.append(_Cache(it.name, it.place, list(it.first.values())))
                self._graph.hide([it.place])
        self._watch([it for it in self._nodes if it not in grown])

    def _watch(self, nodes: list[Node]) -> None:
        self._nodes, self._places = nodes, [it.place for it in nodes]
        self._sizes = list(map(len, self._places))


def is_handle(value: object) -> bool:
    """Return whether this belongs to its process, as an open file or a database does. An object that only has such a
    member may have state beside it."""
    if isinstance(value, partial | MethodType) or tables.is_image(value):
        return False
    encoder = codec.Encoder({}, {}, codec.always)
    try:
        encoder.encode(value, "")
    except codec.Uncarried:
        return hasattr(value, "read") and hasattr(value, "seek")
    [own, *_] = *encoder.result.table.values(), ("constant",)
    return own is codec.KEPT or own[0] == "memmap"


def _can_be_made_again(new: Iterable[tuple[object, object]], returned: set[int]) -> bool:
    return all(id(it) in returned or _is_split(key, it) or is_handle(it) for key, it in new)


def _is_split(word: object, pieces: object) -> bool:
    return type(word) is str and type(pieces) is str and word == re.sub(" |</w>|@@", "", pieces)


def _with_parts(samples: list[Any]) -> list[object]:
    """Return the samples and their members. A number among these may be the same object as a count."""
    members = (it.values() if type(it) is dict else it for it in samples if type(it) in (dict, tuple))
    return [it for it in chain(samples, *members) if type(it) not in (int, float, bool, type(None))]


def _sum_of(sample: object) -> int:
    return Digest(()).of([sample])
