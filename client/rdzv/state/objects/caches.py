"""Find the caches of data sets. Carrying one would copy ever more samples in each step.

A *cache* is what the fetches of a map-style data set fill, if they draw no random number and change nothing else. The
next process gets the same samples without it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any

from rdzv.state import generators, values
from rdzv.state.objects import reach
from rdzv.state.objects.graph import ObjectGraph
from rdzv.state.objects.nodes import ABSENT

FETCHES, FETCHES_MAX = 3, 64  # of each data set, which are observed. More, if not all of its rows are watched


class CacheFinder:
    """Make a new one when the graph has got more objects."""

    def __init__(self, graph: ObjectGraph) -> None:
        self._graph, self._fetches = graph, Counter[int]()
        self._filled: dict[str, dict[Any, object]] = {}  # by one fetch: the entries of these containers

    def before_fetch(self, source: object) -> Callable[[], object]:
        """Return what to call after this fetch from a data set."""
        graph = self._graph
        self._fetches[id(source)] += 1
        if (count := self._fetches[id(source)]) > FETCHES_MAX:
            return bool
        watches = [it for it in graph.item_watches() if count <= FETCHES * it.stride and not it.has_changed()]
        if count > FETCHES and not watches:
            return bool
        before, drawn = graph.changes(), self._drawn()

        def after_fetch() -> None:
            if self._drawn() != drawn:
                return
            for it in watches:
                it.accept_fills()
            now = graph.changes()
            keys = [it for it in now.keys() | before.keys() if _differ(before.get(it, ABSENT), now.get(it, ABSENT))]
            if all(it not in before and self._is_fill(*it) for it in keys):
                self._confirm({name for name, _ in keys})

        return after_fetch

    def _confirm(self, names: set[str]) -> None:
        """A second fetch must add more, and replace none. Otherwise the container may keep the last sample."""
        before, self._filled = self._filled, {}
        for name in (names | before.keys()) & self._graph.named.keys():
            place, old = self._graph.named[name], before.get(name, {})
            now = {
                key: it for key, it in (place.items() if type(place) is dict else enumerate(place)) if it is not None
            }
            if 0 < len(old) < len(now) and all(now.get(key) is it for key, it in old.items()):
                self._graph.leave_out(name)
            else:
                self._filled[name] = now

    def _drawn(self) -> bytes:
        return values.encode((generators.of_host(), self._graph.drawn()))

    def _is_fill(self, name: str, key: Any) -> bool:
        node = self._graph.node_of(place := self._graph.named[name])
        if node is None or type(place) not in (dict, list):
            return False
        if type(place) is dict:
            return node.first.get(key) is None and _is_sample(place.get(key))
        is_empty = len(place) == len(node.first) and all(it is None for it in node.first)
        return is_empty and all(it is None or _is_sample(it) for it in place)


def _is_sample(value: Any) -> bool:
    """Return whether this has a tensor or an array. Plain values may be a vocabulary, or the history of a sample."""
    parts = value.values() if isinstance(value, Mapping) else value if type(value) in (list, tuple) else ()
    return reach.as_tensor(value) is not None or any(map(_is_sample, parts))


def _differ(one: object, other: object) -> bool:
    return one is not other and not (type(one) is type(other) is int and one == other)
