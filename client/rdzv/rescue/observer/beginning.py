"""The integers that a graph had at its beginning.

A capture has only what the training has changed. So an integer that is in no capture, and that has another value in a
restart, comes from the script's set-up. One such as `start` in `start + index` moves the position of its loop.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterator, Mapping
from typing import Any

from rdzv.rescue.observer.graph import ObjectGraph
from rdzv.rescue.observer.nodes import Node
from rdzv.rescue.observer.stored_members import StoredMembers
from rdzv.rescue.observer.variables import Variables
from rdzv.rescue.observer.visits import GraphPart
from rdzv.state.policy import LONG

_OF_PROCESS = re.compile(r"^__|(^|_)(pid|fd|fileno|handle|port|rank|device|gpu|workers?|threads?)(_|$)", re.IGNORECASE)
_COUNT_MAX = 1 << 46  # a greater number may be an address
_OF_ROUND = re.compile("attempt|restart", re.IGNORECASE)
_MONTH_S = 30 * 24 * 3600  # a number this near to the clock is a time


def may_name_count(key: object) -> bool:
    """Return False for the name of a number that describes the process."""
    return type(key) is str and not _OF_PROCESS.search(key)


def is_count(value: object) -> bool:
    return type(value) is int and value < _COUNT_MAX


def read(graph: ObjectGraph) -> dict[str, Any]:
    """Call this before the first step."""
    return {"members": {name: counts for name, node in _nodes(graph) if (counts := _counts_in(node))}}


def others(
    graph: ObjectGraph, saved: Mapping[str, Any], carried: StoredMembers, variables: Variables
) -> dict[str, int]:
    """Return the integers that differ from a result of `read`, and that a later line can read after the restore."""
    found: dict[str, int] = {}
    for name, node in _nodes(graph):
        old = saved["members"].get(name)
        if type(old) is not dict:
            continue
        differing = {key: count for key, count in _counts_in(node).items() if old.get(key, count) != count}
        if node.place is variables.values:
            differing = {key: count for key, count in differing.items() if key in variables.live}
        restored = carried.keys_of(name) if differing else ()
        found |= {key.rpartition(".")[2]: count for key, count in differing.items() if key not in restored}
    return found


def _counts_in(node: Node) -> dict[str, int]:
    now = time.time()
    counts = ((key, value) for key, value in node.first.items() if is_count(value) and may_name_count(key))
    return {key: count for key, count in counts if not _OF_ROUND.search(key) and abs(count - now) > _MONTH_S}


def _nodes(graph: ObjectGraph) -> Iterator[tuple[str, Node]]:
    nodes = graph.section(GraphPart.OBJECTS).nodes.items()
    return ((name, it) for name, it in nodes if it.is_mapping and not it.is_rarely_checked and len(it.first) <= LONG)
