"""Which node gets which ranks (Ranks are kept, Same domain).

Group ranks stay the same if the numbering has no gap. Global ranks and role ranks are sums of slots.
"""

from __future__ import annotations

import functools
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Sequence
from operator import attrgetter

from rendezvousd.common.text import first_few, listed
from rendezvousd.core.membership.node import Node, NodeUid
from rendezvousd.core.membership.state import Seat
from rendezvousd.core.round import Round


def order(last: Round | None, survivors: Sequence[Node], newcomers: Sequence[Node]) -> list[Node]:
    """Return the nodes of the next round in the order of their group ranks. `survivors` had a seat in the round `last`,
    and `newcomers` had none.

    A survivor keeps its rank if the new round still has it. Rank 0 goes to a survivor, so that data that only rank 0
    has is not lost, unless its own host returns, which also hosts the daemon. A newcomer with the name of a node that
    gave up its rank gets this rank, and otherwise one from its domain. The remaining ranks go to survivors that lost
    theirs, then to newcomers in the order of a first round.

    Rule "Ranks are kept": Survivors keep their ranks as far as the numbering stays without gaps. A replacement takes
    the ranks of the node that went. Rank 0 stays with a survivor, unless the host of rank 0 also hosts the daemon and
    returns, or the survivors have shards in their memory and a newcomer can take it.
    Why: Data loaders and checkpoints are often tied to a rank.
    Checked in tests/daemon/unit/core/membership/test_ranks.py.

    For example, a, b, c and d had the group ranks 0 to 3, and b is lost. With the spare e, the order is a, e, c, d.
    Without a spare, it is a, d, c.
    """
    size = len(survivors) + len(newcomers)
    if last is None:
        return _first_order(newcomers, size)
    places: list[Node | None] = [None] * size
    displaced = []
    for node in sorted(survivors, key=lambda n: last.index[n.uid]):
        rank = last.index[node.uid]
        if rank < size:
            places[rank] = node
        else:
            displaced.append(node)
    # A host that left with notice is not in the last round, in which a survivor has taken its rank.
    host = next((node for node in newcomers if node.hosts_daemon and node.spec.node_rank == 0), None)
    if host is not None:
        displaced += [places[0]] if places[0] is not None else []
        places[0], newcomers = host, [node for node in newcomers if node is not host]
    host_returns = any(node.hosts_daemon and node.name == last.seats[0].name for node in newcomers)
    keep_ranks = bool(newcomers) and any(node.keeps_rank for node in survivors)
    if places[0] is None and survivors and not host_returns and not keep_ranks:
        places[0] = displaced.pop(0) if displaced else _take_first(places)
    others = _seat_successors(last, places, newcomers, attrgetter("name"))
    others = _seat_successors(last, places, others, attrgetter("domain"))
    rest = iter([*displaced, *_first_order(others, len(others))])
    return [node if node is not None else next(rest) for node in places]


def in_places(roles: Sequence[str], last: Sequence[Seat], nodes: Sequence[Node], *, keeps_first: bool) -> list[Node]:
    """Reorder `nodes` so that the node at each position has the role that `roles` has there. Within a role, a node
    prefers its position in the seats `last`, then that of a seat with its name, then its present one. `keeps_first`:
    the first node stays first if its role is right."""
    by_uid = {seat.uid: at for at, seat in enumerate(last)}
    by_name = {seat.name: at for at, seat in enumerate(last)}
    wishes = [(0, nodes[0])] if keeps_first else []
    wishes += [(by_uid[node.uid], node) for node in nodes if node.uid in by_uid]
    wishes += [(by_name[node.name], node) for node in nodes if node.name in by_name]
    places: dict[int, Node] = {}
    left = {node.uid: node for node in nodes}
    for at, node in (*wishes, *enumerate(nodes)):
        if node.uid in left and at not in places and at < len(roles) and roles[at] == node.spec.role:
            places[at] = left.pop(node.uid)
    rest: dict[str, list[Node]] = defaultdict(list)
    for node in left.values():
        rest[node.spec.role].append(node)
    return [places.get(at) or rest[role].pop(0) for at, role in enumerate(roles)]


def assign_ranks(nodes: Sequence[Node], after: Sequence[Seat] = ()) -> tuple[Seat, ...]:
    """Give each of `nodes`, which are in the order of their group ranks, a `Seat` with its global and role ranks. Every
    node must have an offer. `after`: the seats whose numbers these continue.

    For example, two nodes with 8 workers each get the first ranks 0 and 8.
    """
    role_size: dict[str, int] = defaultdict(int)
    for node in nodes:
        role_size[node.spec.role] += node.spec.slots
    seats = []
    first_rank = sum(seat.slots for seat in after)
    role_first: dict[str, int] = defaultdict(int)
    for group_rank, node in enumerate(nodes, len(after)):
        assert node.offer is not None
        role = node.spec.role
        seats.append(
            Seat(
                uid=node.uid,
                name=node.name,
                group_rank=group_rank,
                slots=node.spec.slots,
                first_rank=first_rank,
                role=role,
                role_first_rank=role_first[role],
                role_world_size=role_size[role],
                address=node.offer.address,
                port=node.offer.port,
                offer_id=node.offer.offer_id,
                domain=node.domain,
            )
        )
        first_rank += node.spec.slots
        role_first[role] += node.spec.slots
    return tuple(seats)


def choose(last: Sequence[Seat], survivors: Sequence[Node], newcomers: Sequence[Node], seats: int) -> list[Node]:
    """Return the newcomers that get one of `seats` free seats: replacements by name first, then one from the domain of
    each node that is gone, then by arrival.

    Rule "Same domain": A free seat goes to a node with the name of its last holder, or else to one from its domain.
    Why: Neighbouring ranks exchange the most data.
    Checked in tests/daemon/unit/core/membership/test_shape.py.

    For example, gpu-3 of rack A is lost. A new launcher named gpu-3 gets its seat, or else a spare in rack A, or else
    the first spare.
    """
    if len(newcomers) <= seats:
        return list(newcomers)
    staying = {node.uid for node in survivors}
    vacated = [seat for seat in last if seat.uid not in staying]
    names, gaps = {seat.name for seat in vacated}, Counter(seat.domain for seat in vacated if seat.domain)
    preferred, others = [], []
    for node in sorted(newcomers, key=lambda n: (n.name not in names, n.arrival)):
        if node.name in names or gaps[node.domain] > 0:
            gaps[node.domain] -= 1
            preferred.append(node)
        else:
            others.append(node)
    return [*preferred, *others][:seats]


def _take_first(places: list[Node | None]) -> Node:
    """Remove the node with the lowest rank from `places` and return it."""
    rank = next(i for i, node in enumerate(places) if node is not None)
    node, places[rank] = places[rank], None
    assert node is not None
    return node


def _seat_successors(
    last: Round, places: list[Node | None], newcomers: Sequence[Node], key: Callable[[Node | Seat], str]
) -> list[Node]:
    """Fill the empty entries of `places` with newcomers that have the same `key`, a name or a domain, as the holder of
    that group rank in `last`. Return the newcomers that are left."""
    free: dict[str, list[int]] = defaultdict(list)
    for rank, node in enumerate(places):
        if node is None and rank < len(last.seats):
            free[key(last.seats[rank])].append(rank)
    others = []
    for node in sorted(newcomers, key=lambda n: n.arrival):
        if key(node) and free.get(key(node)):
            places[free[key(node)].pop(0)] = node
        else:
            others.append(node)
    return others


def _first_order(nodes: Sequence[Node], size: int) -> list[Node]:
    """Return the nodes of a first round: at their --node-rank if it is free, the others by topology and arrival."""
    places: dict[int, Node] = {}
    others = []
    for node in sorted(nodes, key=lambda n: n.arrival):
        wish = node.spec.node_rank
        if wish is not None and wish < size and wish not in places:
            places[wish] = node
        else:
            others.append(node)
    others.sort(key=lambda n: not n.hosts_daemon)  # a waiting node may reach a new daemon before its host does
    others.sort(key=lambda n: (n.spec.node_rank is None, n.spec.node_rank or 0, *_place(n)))
    rest = iter(others)
    return [places[i] if i in places else next(rest) for i in range(size)]


def _place(node: Node) -> tuple[object, ...]:
    """Return a sort key that gives the nodes of one NVLink domain neighbouring ranks. Within a domain, the topology
    label decides."""
    return (node.health.domain if node.health is not None else ""), *natural(node.spec.topology)


@functools.lru_cache(maxsize=1024)  # many nodes share a label
def natural(label: str) -> tuple[tuple[str | int, ...], str]:
    """Return a sort key that compares numbers in labels by value: node8 comes before node66."""
    parts = re.split(r"([0-9]+)", label)
    return tuple(int(part) if i % 2 else part for i, part in enumerate(parts)), label


def unmet_wishes(nodes: Sequence[Node], newcomers: Collection[NodeUid]) -> str:
    """Return a warning about newcomers that did not get their `--node-rank`, and about node names that are used twice.
    `nodes` are all nodes of the round, by group rank. Empty: there are none."""
    asked: dict[int, list[Node]] = defaultdict(list)
    named: dict[str, list[Node]] = defaultdict(list)
    for node in nodes:
        named[node.name].append(node)
        if node.uid in newcomers and node.spec.node_rank is not None:
            asked[node.spec.node_rank].append(node)
    texts = [_unmet(nodes, rank, those) for rank, those in sorted(asked.items())]
    for name, those in sorted(item for item in named.items() if len(item[1]) > 1):
        if any(node.uid in newcomers for node in those):
            texts.append(f"{len(those)} nodes are named {name}: --node-name gives each its own")
    return "; ".join(first_few([text for text in texts if text], "such"))


def _unmet(nodes: Sequence[Node], rank: int, asked: Sequence[Node]) -> str:
    """Return why the nodes `asked` did not all get the group rank `rank`, which they requested with `--node-rank`.
    Empty: the request was met."""
    wanted = f"{_names(asked)} asked for --node-rank={rank}"
    if rank >= len(nodes):
        return f"{wanted}, but there are only {len(nodes)} nodes"
    holder = nodes[rank]
    if holder.uid in {node.uid for node in asked}:
        return f"{wanted}; {holder.name} has it" if len(asked) > 1 else ""
    return f"{wanted}, but {holder.name} has it"


def _names(nodes: Sequence[Node]) -> str:
    return listed([node.name for node in sorted(nodes, key=lambda node: node.arrival)])


def seat_index(seats: Sequence[Seat]) -> dict[NodeUid, int]:
    """Return the group rank by node uid."""
    return {seat.uid: seat.group_rank for seat in seats}
