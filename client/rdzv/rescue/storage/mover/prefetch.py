"""Restore on a newcomer what the last node in its seat had, while its workers set up.

The shards of the seat come first, because the workers will ask for them. The copies that the dead node has kept for
another one follow. Then come the same of the older snapshot that all partners have.
So a second host may die before the new round has made a step.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable

from rdzv.rescue.storage.core import copying
from rdzv.rescue.storage.core.label import Label, Name
from rdzv.rescue.storage.mover import fetching
from rdzv.rescue.storage.mover.node import Node
from rdzv.rescue.storage.mover_calls import BEAT_S, Enter, Holding
from rdzv.rescue.storage.places.bundle import Bundle
from rdzv.state.errors import Refused
from rendezvousd.common.partners import Peer

log = logging.getLogger("rdzv.mover")


class Prefetch:
    """A thread that ends with its round, or at its first error."""

    def __init__(self, node: Node, seat: Enter, holder: Peer, orphan: Peer | None) -> None:
        self._node = node
        self._seat = seat
        self._has_own = threading.Event()
        self._has_progressed = threading.Event()
        threading.Thread(target=self._run, args=(holder, orphan), daemon=True).start()

    def wait(self, on_progress: Callable[[], None]) -> None:
        """Return when the shards of the seat have arrived, or will not."""
        while not self._has_own.wait(BEAT_S):
            if self._has_progressed.is_set():
                self._has_progressed.clear()
                on_progress()

    def _run(self, holder: Peer, orphan: Peer | None) -> None:
        try:
            log.debug("fetching ahead from node %s", holder.node_name)
            held = fetching.holding_of(self._node, holder)
            snapshots = copying.to_prefetch(held.shards, self._seat.ranks, self._seat.world_size)
            for wanted in snapshots:
                self._copy(held, wanted)
                self._has_own.set()
                if orphan is not None:
                    self._cover(fetching.holding_of(self._node, orphan), wanted[0].name)
            log.debug("%d bytes are fetched ahead", self._node.copies.size)
        except (OSError, Refused) as error:
            log.debug("nothing more is fetched ahead: %s", error)
        finally:
            self._has_own.set()

    def _cover(self, holding: Holding, name: Name) -> None:
        """Copy a peer's own shards of a snapshot, unless another node has replicas of them."""
        ranks = set(holding.ranks)
        self._copy(holding, [shard for shard in holding.shards if shard.name == name and ranks.issuperset(shard.ranks)])

    def _copy(self, holding: Holding, wanted: list[Label]) -> None:
        for shard in wanted:
            if self._node.seat.round_uid != self._seat.round_uid:
                raise Refused("the round is over")
            if self._node.find(shard) is None:
                fetching.to_copy(self._node, holding.peer, shard, self._has_progressed.set, to_disk=holding.uses_disk)
            self._copy_records(holding, shard)

    def _copy_records(self, holding: Holding, shard: Label) -> None:
        """Those of the present round may not be complete yet."""
        earlier = (label for label in holding.records if label.round < self._seat.round)
        found = (label for label in earlier if label.training == shard.training and shard.ranks[0] in label.ranks)
        best = max(found, key=lambda label: label.round, default=None)
        if best is None or self._node.bundles.get(best) is not None:
            return
        bundle: Bundle = {}
        for rank in best.ranks:
            bundle |= fetching.records_of(self._node, holding.peer, best, rank)
        self._node.bundles.put(best, bundle)
