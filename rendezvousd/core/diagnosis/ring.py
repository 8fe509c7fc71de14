"""Which members of a round check the workers' path to each other (Neighbours)."""

from __future__ import annotations

from collections.abc import Sequence

from immutables import Map
from msgspec import Struct


class Ring(Struct, frozen=True):
    """The members of a round in a circle by rank. Each tests the workers' network path to a few others in it when the
    round begins."""

    paths: tuple[bytes, ...] = ()  # as in NodeReport
    index: Map[str, int] = Map()  # by node uid


def ring_of(members: Sequence[tuple[str, bytes]]) -> Ring:
    """Build the `Ring` of a new round from the uid and the network addresses (`paths`) of each member, by group rank.
    Members without addresses are left out."""
    able = [it for it in members if it[1]]
    return Ring(tuple(paths for _, paths in able), Map({uid: at for at, (uid, _) in enumerate(able)}))


def neighbours(ring: Ring, uid: str) -> list[bytes]:
    """Return the network addresses of the members to which the member `uid` must test its connection.

    Rule "Neighbours": Each member checks the workers' path to the members before and after it, and to those opposite
    in the ring of all. These are at most four, and each of them checks this member too.
    Why: Any split of the job cuts the ring, and the work of a node must not grow with the job.
    Checked in tests/daemon/sim/test_first_minute.py.
    """
    at, size = ring.index.get(uid), len(ring.paths)
    if at is None:
        return []
    half = size // 2
    others = {(at + 1) % size, (at - 1) % size, (at + half) % size, (at - half) % size}
    return [ring.paths[it] for it in others if it != at]
