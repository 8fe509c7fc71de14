"""Which nodes form the segments of a round, and in which order (Segments).

A segment is a group of nodes from one domain with consecutive group ranks. This takes precedence over kept ranks and
over --node-rank. Within that limit a segment keeps its place, and a survivor keeps its place in its segment.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from msgspec import Struct

from rendezvousd.core.membership.node import Node
from rendezvousd.core.membership.ranks import natural
from rendezvousd.core.round import Round


class _Segment(Struct):
    domain: str
    nodes: list[Node | None]
    place: int | None = None  # in the last round; None: it is new
    survivors: int = 0


def arrange(
    last: Round | None, survivors: Sequence[Node], newcomers: Sequence[Node], size: int, total: int
) -> list[Node]:
    """Choose `total` nodes and return them by group rank, so that each run of `size` consecutive nodes is from one
    domain. The domains must have enough nodes.

    Rule "Segments": With `--segment-size`, a round consists of whole groups of nodes from one domain, with consecutive
    ranks. This takes precedence over Members first and Ranks are kept.
    Why: NVLink within a rack is many times as fast as the network between racks.
    Checked in tests/daemon/unit/core/membership/test_shape.py.

    For example, with `size` 2, three nodes of rack A and two of rack B give a round of four. One node of rack A is a
    spare.
    """
    old = _old_segments(last, survivors, size)
    spares: dict[str, list[Node]] = defaultdict(list)
    for node in sorted(newcomers, key=_wish):
        spares[node.domain].append(node)
    possible = []
    for domain in sorted({*old, *spares}, key=natural):
        whole = (sum(it.survivors for it in old[domain]) + len(spares[domain])) // size
        kept = sorted(old[domain], key=lambda it: -it.survivors)[:whole]
        possible += [*kept, *(_Segment(domain, [None] * size) for _ in range(whole - len(kept)))]
    possible.sort(key=lambda it: (-it.survivors, it.place or 0))
    chosen = possible[: total // size]
    # Members first: survivors of segments that are given up fill the gaps before newcomers do.
    given_up = {id(it) for segments in old.values() for it in segments} - set(map(id, chosen))
    waiting = {
        domain: iter(
            [*(node for it in old[domain] if id(it) in given_up for node in it.nodes if node), *spares[domain]]
        )
        for domain in {it.domain for it in chosen}
    }
    filled = {id(it): [node or next(waiting[it.domain]) for node in it.nodes] for it in chosen}
    chosen.sort(key=lambda it: (it.place is None, it.place or 0, _wish(filled[id(it)][0])[:2]))
    ordered = [node for segment in _in_places(chosen) for node in filled[id(segment)]]
    return _with_rank_0(ordered, size)


def _old_segments(last: Round | None, survivors: Sequence[Node], size: int) -> dict[str, list[_Segment]]:
    """Return by domain the segments of the round `last`, each with its `survivors` in their places and None for each
    node that is gone."""
    by_domain: dict[str, list[_Segment]] = defaultdict(list)
    if last is None:
        return by_domain
    index = last.index
    by_rank: list[Node | None] = [None] * (len(last.seats) + size)
    for node in survivors:
        by_rank[index[node.uid]] = node
    for place, first in enumerate(range(0, len(last.seats), size)):
        nodes = by_rank[first : first + size]
        domains = [it.domain for it in nodes if it]
        for domain in set(domains):  # several, if a node has reported another one since
            count = domains.count(domain)
            own = nodes if count == len(domains) else [it if it and it.domain == domain else None for it in nodes]
            by_domain[domain].append(_Segment(domain, own, place, count))
    return by_domain


def _in_places(segments: Sequence[_Segment]) -> list[_Segment]:
    """Order the chosen segments so that each keeps its position of the last round, if that still exists. The first one
    has survivors, if any has."""
    places: dict[int, _Segment] = {}
    others = []
    for segment in segments:
        if segment.place is not None and segment.place < len(segments) and segment.place not in places:
            places[segment.place] = segment
        else:
            others.append(segment)
    if places and 0 not in places and not others[0].survivors:
        places[0] = places.pop(max(places))
    rest = iter(others)
    return [places.get(place) or next(rest) for place in range(len(segments))]


def _with_rank_0(nodes: list[Node], size: int) -> list[Node]:
    """Give rank 0 to a survivor of the first segment, or to its old holder if that hosts the daemon and returns."""
    if not nodes[0].member and not nodes[0].hosts_daemon:
        first = next((at for at in range(size) if nodes[at].member), 0)
        nodes[0], nodes[first] = nodes[first], nodes[0]
    return nodes


def _wish(node: Node) -> tuple[bool, int, int]:
    return node.spec.node_rank is None, node.spec.node_rank or 0, node.arrival
