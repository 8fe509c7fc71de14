"""The nodes of a daemon that moves: which start a daemon when this one is lost."""

from __future__ import annotations

from itertools import islice

from rendezvousd.core.hosting.hand_over import may_succeed
from rendezvousd.core.job import Job
from rendezvousd.core.membership.node import NodeUid

COUNT = 3


class Successors:
    """The connected nodes that may host a daemon. The oldest are chosen, so the choice rarely changes."""

    def __init__(self) -> None:
        self._streams: dict[NodeUid, object] = {}

    def add(self, uid: NodeUid, stream: object) -> None:
        self._streams[uid] = stream

    def discard(self, uid: NodeUid, stream: object) -> None:
        """Forget a node, unless it has a newer stream."""
        if self._streams.get(uid) is stream:
            del self._streams[uid]

    def of(self, job: Job) -> list[str]:
        """Return the names of the successors."""
        return list(islice((job.nodes[uid].name for uid in self._streams if may_succeed(job.nodes.get(uid))), COUNT))
