"""Keep a shuffle out of the set-up of a loader's process.

A state names the objects of a list by their places after the first load. If that load shuffles the list for the present
epoch, a round that begins in a later epoch would give those names to other objects.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from rdzv.compat.swallowed import suppress
from rdzv.state import policy

OWNERS_MAX = 256


class _Owner(NamedTuple):
    attributes: dict[str, Any]
    lists: dict[str, list[Any]]  # copies
    counts: dict[str, int]


class FirstShuffle:
    """Make this before the first load."""

    def __init__(self, *roots: object) -> None:
        self._owners: list[_Owner] = []
        waiting = deque(roots)
        for _ in range(OWNERS_MAX):
            if waiting and not isinstance(value := waiting.popleft(), type):
                with suppress(AttributeError):
                    waiting += self._add(object.__getattribute__(value, "__dict__"))

    def _add(self, attributes: dict[str, Any]) -> list[object]:
        """Return the objects that may have further lists."""
        lists = {key: it.copy() for key, it in attributes.items() if type(it) is list and 1 < len(it) <= policy.LONG}
        counts = {key: it for key, it in attributes.items() if type(it) is int and "pid" not in key}
        self._owners.append(_Owner(attributes, lists, counts))
        parts = attributes.get("datasets")  # of a ConcatDataset
        members = (*attributes.values(), *(parts if type(parts) is list else ()))
        return [member for member in members if type(member).__module__ != "builtins"]

    @contextmanager
    def undone(self) -> Iterator[bool]:
        """Take back the new orders for this block, and the counters beside them. Yield whether there are any."""
        orders: list[tuple[list[Any], list[Any]]] = []
        counts: list[tuple[dict[str, Any], dict[str, Any]]] = []
        for owner in self._owners:
            shuffled = [key for key, first in owner.lists.items() if _is_shuffled(first, owner.attributes.get(key))]
            for key in shuffled:
                orders.append((owner.attributes[key], owner.attributes[key].copy()))
                owner.attributes[key][:] = owner.lists[key]
            if shuffled:
                kept = {key: count for key, count in owner.counts.items() if key in owner.attributes}
                counts.append((owner.attributes, {key: owner.attributes[key] for key in kept}))
                owner.attributes.update(kept)
        try:
            yield bool(orders)
        finally:
            for members, order in reversed(orders):
                members[:] = order
            for attributes, present in reversed(counts):
                attributes.update(present)


def _is_shuffled(first: list[Any], present: object) -> bool:
    if type(present) is not list:
        return False
    before = list(map(id, first))
    after = list(map(id, present))
    return before != after and sorted(before) == sorted(after)
