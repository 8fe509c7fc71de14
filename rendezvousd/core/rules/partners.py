"""Choose the partners of a round when it is sealed (Partners)."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence

from immutables import Map

from rendezvousd.common.partners import BYSTANDERS_MAX, KEY_BYTES, Peer
from rendezvousd.core.model import Job, Node
from rendezvousd.core.pairing import Pairing, opposite
from rendezvousd.core.ranks import natural


def pair(job: Job, members: Sequence[Node], number: int) -> Pairing:
    """Return the pairing of the next round, whose members are given by group rank.

    Rule "Partners": The members are sorted by their topology label, their NVLink domain and their host. Each sends its
    snapshots to the one that is half a circle away. A member without a mover is left out. Only the movers of this
    round get its key.
    Why: A partner is then in another failure domain, unless one domain has over half of the members.
    Checked in tests/unit/daemon/core/rules/test_partners.py.
    """
    paired = list(filter(_has_mover, members))
    if not paired:
        return Pairing()
    bystanders = _bystanders(job, members)
    peers = Map[str, Peer]({node.uid: _peer(node) for node in paired} | bystanders)
    partners = opposite([node.uid for node in sorted(paired, key=_failure_domain)])
    before = Map[str, str]() if job.round is None else job.round.pairing.partners
    return Pairing(
        key=hashlib.blake2b(f"movers {job.seed} {job.uid} {number}".encode(), digest_size=KEY_BYTES).digest(),
        peers=peers,
        partners=partners,
        holders=_for_newcomers(job, members, before, partners),
        orphans=_for_newcomers(job, members, _reversed(before), _reversed(partners)),
        first=paired[0].uid,
        bystanders=tuple(bystanders),
    )


def _has_mover(node: Node) -> bool:
    return node.offer is not None and bool(node.offer.mover_port)


def _peer(node: Node) -> Peer:
    assert node.offer is not None
    return Peer(node_name=node.name, address=node.offer.address, port=node.offer.mover_port)


def _failure_domain(node: Node) -> tuple[object, ...]:
    return natural(node.spec.topology), node.domain, node.machine


def _bystanders(job: Job, members: Sequence[Node]) -> dict[str, Peer]:
    """Return the nodes that have lost their seats and are still there. They may have the only copy of a shard."""
    if job.round is None:
        return {}
    seated = {node.uid for node in members}
    known = job.round.pairing.peers
    found: dict[str, Peer] = {}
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
    """Return for each newcomer what `before` has for the last node in its seat. A new leader knows only `now`."""
    last = job.round
    if last is None or len(last.seats) != len(members):
        return Map()
    found: dict[str, str] = {}
    for seat, node in zip(last.seats, members, strict=True):
        if seat.uid != node.uid:
            found[node.uid] = before.get(seat.uid, "") or now.get(node.uid, "")
    return Map(found)
