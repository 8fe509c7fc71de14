"""Count the changes of Lightning's sanity check as changes of the training.

The check precedes the training, but a resumed trainer leaves it out. Running it there would be unsafe, because its
hooks may replace a saved best model by an untrained one.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from torch import Tensor
from torch.nn import Parameter

from rdzv.rescue.observer import reach
from rdzv.rescue.observer.nodes import ABSENT, Node
from rdzv.state.policy import LONG

DEPTH = 2  # of dictionaries in an attribute


class SanityChanges:
    """What the check assigns in some objects and their dictionaries, and the lists that it extends there."""

    def __init__(self, owners: Iterable[object] = ()) -> None:
        """Call this before the first batch of the check, and `end` after it."""
        found = filter(None, map(reach.members_of, {id(it): it for it in owners}.values()))
        self._nodes = [
            Node("", it, is_rarely_checked=False) for it in found if it.counts and isinstance(it.place, Mapping)
        ]
        level = self._nodes
        for _ in range(DEPTH):
            inner = {id(it): it for node in level for it in node.first.values() if isinstance(it, dict)}
            found = filter(None, (reach.members_of(it) for it in inner.values() if len(it) <= LONG))
            level = [Node("", it, is_rarely_checked=False) for it in found]
            self._nodes += level
        self._modules, self.imported = set(sys.modules), set[str]()  # before the check; by it
        self._lists = [(it, len(it)) for node in self._nodes for it in node.first.values() if type(it) is list]
        self._assigned: list[tuple[Any, str, object, object]] = []  # place, key, old value, new value
        self._extended: list[tuple[list[Any], int, list[Any]]] = []  # list, old length, new items

    def end(self) -> None:
        changed = ((it, key) for it in self._nodes for key in it.changed())
        self._assigned = [(it.place, at, it.first.get(at, ABSENT), it.place.get(at, ABSENT)) for it, at in changed]
        self._assigned = [it for it in self._assigned if not _may_be_gathered(*it[2:])]
        self._extended = list({id(it): (it, at, it[at:]) for it, at in self._lists if len(it) > at}.values())
        self.imported = sys.modules.keys() - self._modules
        self._nodes, self._lists = [], []

    @contextmanager
    def undone(self) -> Iterator[None]:
        """Give the attributes the values that a resumed trainer begins with."""
        found, self._assigned = [it for it in self._assigned if it[0].get(it[1], ABSENT) is it[3]], []
        for place, key, old, _ in found:
            _assign(place, key, old)
        extended, self._extended = [it for it in self._extended if len(it[0]) == it[1] + len(it[2])], []
        for items, count, _ in extended:
            del items[count:]
        try:
            yield
        finally:
            for place, key, _, new in found:
                _assign(place, key, new)
            for items, count, more in extended:
                items[count:] = more


def _may_be_gathered(old: object, new: object) -> bool:
    """FSDP puts whole weights in the places of their shards, and must take them back by itself."""
    found = [it for it in (old, new) if isinstance(it, Tensor)]
    return any(isinstance(it, Parameter) or reach.is_view_of_weight(it) for it in found)


def _assign(place: Any, key: str, value: object) -> None:
    if value is ABSENT:
        place.pop(key, None)
    else:
        place[key] = value
