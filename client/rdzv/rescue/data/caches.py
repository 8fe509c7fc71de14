"""Tell the caches of a data set from its state, by what its loads do to them.

A dictionary is a *cache* while loads only add open files to it, or add the very samples that they return and draw no
random number. The next round fills it with the same values, so no rescue needs it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from itertools import islice
from operator import is_
from typing import Any

from rdzv.state.changes import is_audit
from rdzv.state.objects import codec
from rdzv.state.objects.digests import Digest
from rdzv.state.objects.graph import GraphPart, ObjectGraph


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
        nodes = graph.section(GraphPart.OBJECTS).nodes.values()
        found = (it for it in nodes if it.place is graph.named[it.name] and isinstance(it.place, dict))
        self._nodes = [it for it in found if not it.name.endswith("]")]  # those are rows
        self._places = [it.place for it in self._nodes]
        self._sizes = list(map(len, self._places))
        self._found: list[_Cache] = []

    @property
    def may_have_any(self) -> bool:
        return bool(self._nodes or self._found)

    def after_load(self, samples: list[object], has_drawn: Callable[[], bool]) -> None:
        self._loads, has_grown = self._loads + 1, self._sizes != list(map(len, self._places))
        returned = set(map(id, samples)) if (has_grown or self._found) and not has_drawn() else set()
        if has_grown:
            self._find(returned)
        for it in self._found:
            new = list(islice(reversed(it.place.values()), max(0, len(it.place) - len(it.values))))[::-1]
            is_intact = all(it.sums[id(at)] == _sum_of(at) for at in samples if id(at) in it.sums)
            it.values += new
            it.sums |= {id(at): _sum_of(at) for at in new if id(at) in returned}
            is_intact &= not is_audit(self._loads) or all(map(is_, it.values, it.place.values()))
            if not (is_intact and len(it.values) == len(it.place) and _can_be_made_again(new, returned)):
                self.misused = it.name

    def _find(self, returned: set[int]) -> None:
        """A dictionary gets one chance, when its size first changes."""
        grown = [it for it, size in zip(self._nodes, self._sizes, strict=True) if len(it.place) != size]
        for it in (it for it in grown if not it.dirty and it.first.keys().isdisjoint(it.changed())):
            if _can_be_made_again(map(it.place.get, it.changed()), returned):
                self._found.append(_Cache(it.name, it.place, list(it.first.values())))
                self._graph.hide([it.place])
        self._nodes = [it for it in self._nodes if it not in grown]
        self._places = [it.place for it in self._nodes]
        self._sizes = list(map(len, self._places))


def is_handle(value: object) -> bool:
    """Return whether this is or has something of its process, such as an open file or a database."""
    encoder = codec.Encoder({}, {}, codec.always)
    try:
        encoder.encode(value, "")
    except codec.Uncarried:
        return hasattr(value, "read") and hasattr(value, "seek")
    return any(it is codec.KEPT or it[0] == "memmap" for it in encoder.result.table.values())


def _can_be_made_again(new: Iterable[object], returned: set[int]) -> bool:
    """A count may be the same object as a sample that is a number."""
    return all((id(it) in returned and type(it) not in (int, bool)) or is_handle(it) for it in new)


def _sum_of(sample: object) -> int:
    return Digest(()).of([sample])
