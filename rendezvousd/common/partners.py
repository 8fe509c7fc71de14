"""Where a node's mover sends its snapshots in one round. The protocol has messages with these names and fields."""

from __future__ import annotations

from msgspec import Struct

KEY_BYTES = 32
BYSTANDERS_MAX = 64
HEIRS_MAX = 8


class Peer(Struct, frozen=True, kw_only=True):
    """The mover of a node."""

    node_name: str
    address: str
    port: int


class Partners(Struct, frozen=True, kw_only=True):
    """The other movers of a round, as far as one node must know them."""

    key: bytes  # movers prove it to each other
    own: Peer
    partner: Peer | None = None  # gets this node's snapshots
    holder: Peer | None = None  # for a newcomer: probably has the snapshots of its seat
    orphan: Peer | None = None  # for a newcomer: has sent its snapshots to the last node in this seat
    bystanders: tuple[Peer, ...] = ()  # for the first seat: members of the last round that now have no seat
    heirs: tuple[Peer, ...] = ()  # take the snapshots of this node when it leaves, if its partner does not

    def __repr__(self) -> str:
        """Leave the key out, because facts are logged."""
        return f"Partners(partner={self.partner}, holder={self.holder}, bystanders={self.bystanders})"
