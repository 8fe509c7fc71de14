"""Which member of a round keeps the snapshots of which other one (Partners)."""

from __future__ import annotations

from collections.abc import Sequence

from immutables import Map
from msgspec import Struct

from rendezvousd.common.partners import Partners, Peer


class Pairing(Struct, frozen=True, kw_only=True):
    """Which node keeps a copy of the snapshots of which other node in one round, with the addresses of their movers,
    the processes that send them. All names are uids of nodes."""

    key: bytes = b""
    peers: Map[str, Peer] = Map()  # of the members and the bystanders
    partners: Map[str, str] = Map()
    heirs: Map[str, tuple[str, ...]] = Map()
    holders: Map[str, str] = Map()
    orphans: Map[str, str] = Map()
    first: str = ""  # the first member that has a mover
    bystanders: tuple[str, ...] = ()

    def __repr__(self) -> str:
        return f"Pairing(partners={self.partners})"  # without the key

    def of(self, uid: str) -> Partners | None:
        """Return the key and the addresses that the mover of the node `uid` needs, such as that of the partner to which
        it sends its snapshots. None: the node has no mover in this round."""
        if uid not in self.peers:
            return None
        return Partners(
            key=self.key,
            own=self.peers[uid],
            partner=self.peers.get(self.partners.get(uid, "")),
            holder=self.peers.get(self.holders.get(uid, "")),
            orphan=self.peers.get(self.orphans.get(uid, "")),
            bystanders=tuple(self.peers[other] for other in self.bystanders) if uid == self.first else (),
            heirs=tuple(self.peers[other] for other in self.heirs.get(uid, ())),
        )


def opposite(uids: Sequence[str]) -> Map[str, str]:
    """Arrange `uids` in a circle, and map each to the one that is half a circle further, which becomes its partner. A
    single node has none."""
    half = len(uids) // 2
    return Map(zip(uids, [*uids[half:], *uids[:half]], strict=True)) if half else Map()


def quarters(uids: Sequence[str]) -> Map[str, tuple[str, ...]]:
    """Arrange `uids` in a circle, and map each to those a quarter of a circle before and after it, apart from its
    partner. They can take its snapshots when it leaves."""
    count = len(uids)
    quarter = max(1, count // 4)
    distances = sorted({quarter % count, -quarter % count} - {0, count // 2})
    return Map({uid: tuple(uids[(at + distance) % count] for distance in distances) for at, uid in enumerate(uids)})
