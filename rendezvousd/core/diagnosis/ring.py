"""Which members of a round check the workers' path to each other (Neighbours)."""

from __future__ import annotations

from collections.abc import Sequence

from immutables import Map
from msgspec import Struct


class Ring(Struct, frozen=True):
    """The members of a round that answer checks, in the order of their ranks."""

    paths: tuple[bytes, ...] = ()  # as in NodeReport
    index: Map[str, int] = Map()  # by node uid


def ring_of(members: Sequence[tuple[str, bytes]]) -> Ring:
    """Return the ring of these members, each with its uid and its paths."""
    able = [it for it in members if it[1]]
    return Ring(tuple(paths for _, paths in able), Map({uid: at for at, (uid, _) in enumerate(able)}))


def neighbours(ring: Ring, uid: str) -> list[bytes]:
    """Return the paths that this member must check.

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
