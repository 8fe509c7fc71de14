"""What the policy for failures remembers of a job."""

from __future__ import annotations

from immutables import Map
from msgspec import Struct

from rendezvousd.common.model import NO_ROUND, RoundUid
from rendezvousd.core.membership.node import NodeUid


class PeerCheck(Struct, frozen=True, kw_only=True):
    """Which nodes of a broken round reach each other (see failures.peers)."""

    round_uid: RoundUid = NO_ROUND  # the last round that was considered
    members: tuple[NodeUid, ...] = ()  # they connect to each other; empty: no check is open
    due_at: float | None = None  # when it ends without the missing replies
    apart: Map[NodeUid, tuple[NodeUid, ...]] = Map()  # nodes that sit out until these others reach them
    library: str = ""  # whose path must work too; empty: none
