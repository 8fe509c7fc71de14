"""Choose the partners of a round when it is sealed (Partners)."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence

from immutables import Map
from msgspec.structs import replace

from rendezvousd.common.partners import BYSTANDERS_MAX, KEY_BYTES, Partners, Peer
from rendezvousd.core.job import Job
from rendezvousd.core.membership.node import Node
from rendezvousd.core.membership.ranks import natural
from rendezvousd.core.membership.state import MembershipEnd
from rendezvousd.core.rescue.pairing import Pairing, opposite, quarters

STAYING_MAX = 2  # spares, and as many members, that all members learn of during a planned stop


def pair(job: Job, members: Sequence[Node], number: int) -> Pairing:
    """Choose for each of `members`, the nodes of the new round `number` by group rank, the partner that keeps a copy of
    its snapshots. `job` still has the round before.

    Rule "Partners": The members are sorted by their topology label, their NVLink domain and their host. Each sends its
    snapshots to the one that is half a circle away. A member without a mover is left out. Only the movers of this
    round and of its spares get its key.
    Why: A partner is then in another failure domain, unless one domain has over half of the members.
    Checked in tests/daemon/unit/core/rescue/test_partners.py.

    For example, with a and b in one rack and c and d in another, a and c are partners, and so are b and d.
    """
    paired = list(filter(_has_mover, members))
    if not paired:
        return Pairing()
    bystanders = _bystanders(job, members)
    peers = Map[str, Peer]({node.uid: _peer(node) for node in paired} | bystanders)
    circle = [node.uid for node in sorted(paired, key=_failure_domain)]
    partners = opposite(circle)
    before = Map[str, str]() if job.round is None else job.round.pairing.partners
    return Pairing(
        key=hashlib.blake2b(f"movers {job.seed} {job.uid} {number}".encode(), digest_size=KEY_BYTES).digest(),
        peers=peers,
        partners=partners,
        heirs=quarters(circle),
        holders=_for_newcomers(job, members, before, partners),
        orphans=_for_newcomers(job, members, _reversed(before), _reversed(partners)),
        first=paired[0].uid,
        bystanders=tuple(bystanders),
    )


def staying(job: Job) -> tuple[Peer, ...]:
    """During a planned stop, return the movers of a few members and spares that stay in the job, so that leaving nodes
    can hand their snapshots to them. Empty: no stop is planned."""
    running = job.running
    if running is None or running.stop is None or not running.pairing.key:
        return ()
    members = (job.nodes.get(seat.uid) for seat in running.seats)
    paired = [node.uid for node in members if node is not None and _stays(node) and node.uid in running.pairing.peers]
    return *(running.pairing.peers[uid] for uid in paired[:STAYING_MAX]), *map(_peer, _first_spares(job))


def of_node(job: Job, node: Node, heirs: Sequence[Peer]) -> Partners | None:
    """Return the key and the addresses that the mover of `node` needs to exchange snapshots in the running round.
    `heirs`: the result of `staying`. None: the round or the node has no mover."""
    if job.running is None or not job.running.pairing.key:
        return None
    pairing = job.running.pairing
    found = pairing.of(node.uid)
    if found is None and _has_mover(node):
        found = Partners(key=pairing.key, own=_peer(node))
    if found is None:
        return None
    more = (heir for heir in heirs if heir not in (found.own, found.partner, *found.heirs))
    return replace(found, heirs=(*found.heirs, *more))


def _stays(node: Node) -> bool:
    return not (node.leaving or node.drain or node.overdue)


def _first_spares(job: Job) -> list[Node]:
    assert job.round is not None
    spares = (node for node in job.nodes.values() if node.uid not in job.round.index and _has_mover(node))
    return sorted(filter(_stays, spares), key=lambda node: node.arrival)[:STAYING_MAX]


def _has_mover(node: Node) -> bool:
    return node.offer is not None and bool(node.offer.mover_port)


def _peer(node: Node) -> Peer:
    assert node.offer is not None
    return Peer(node_name=node.name, address=node.offer.address, port=node.offer.mover_port)


def _failure_domain(node: Node) -> tuple[object, ...]:
    return natural(node.spec.topology), node.domain, node.machine


def _bystanders(job: Job, members: Sequence[Node]) -> dict[str, Peer]:
    """Return by uid the movers of nodes without a seat in the new round that may have the only copy of a shard: former
    members, and the spares to which leaving members have handed theirs."""
    if job.round is None:
        return {}
    seated = {node.uid for node in members}
    known = job.round.pairing.peers
    heirs = _first_spares(job) if MembershipEnd.LEFT in job.round.given_up.values() else []
    found: dict[str, Peer] = {node.uid: _peer(node) for node in heirs if node.uid not in seated}
    for seat in job.round.seats:
        node = job.nodes.get(seat.uid)
        if node is None or node.uid in seated or node.overdue or len(found) == BYSTANDERS_MAX:
            continue
        if _has_mover(node):
            found[node.uid] = _peer(node)
        elif node.offer is None and node.uid in known and not (node.leaving or node.drain or node.unfit):
            found[node.uid] = known[node.uid]  # the round has not waited for its next offer
    return found


def _reversed(partners: Map[str, str]) -> Map[str, str]:
    return Map({partner: sender for sender, partner in partners.items()})


def _for_newcomers(job: Job, members: Sequence[Node], before: Map[str, str], now: Map[str, str]) -> Map[str, str]:
    """Map each newcomer among `members` to the node that `before` paired with the previous holder of its seat, so that
    it finds that seat's snapshots. A new leader lacks `before`, and uses the new pairs `now`."""
    last = job.round
    if last is None or len(last.seats) != len(members):
        return Map()
    found: dict[str, str] = {}
    for seat, node in zip(last.seats, members, strict=True):
        if seat.uid != node.uid:
            found[node.uid] = before.get(seat.uid, "") or now.get(node.uid, "")
    return Map(found)
