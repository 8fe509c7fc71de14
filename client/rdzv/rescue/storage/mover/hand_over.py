"""Give all that only this node has to one that stays: its partner, or else one of its heirs."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress

from rdzv.rescue.storage.mover.node import Node
from rdzv.rescue.storage.mover.sender import Sender
from rdzv.rescue.storage.mover_calls import Enter, RecordsLabel
from rdzv.rescue.storage.places.shards import Shard
from rdzv.state.errors import Refused
from rendezvousd.common.partners import Peer


class HandOver:
    """The senders of one seat. A spare has an empty seat, and only what others have left to it."""

    def __init__(self, node: Node, seat: Enter) -> None:
        partner = None if seat.partners is None else seat.partners.partner
        self.seat = seat
        self.to_partner = None if partner is None else Sender(node, seat, partner)
        self._node = node
        self._to_heirs: dict[Peer, Sender] = {}
        self._pledged: Sender | None = None
        self._own: Sequence[Shard] = ()
        self._records: Sequence[RecordsLabel] = ()
        self._has_ended = False

    def follow(self, seat: Enter) -> None:
        """Take a later description of the same seat."""
        self.seat = seat
        if self.to_partner is not None:
            self.to_partner.seat = seat

    def promise(self, own: Sequence[Shard], records: Sequence[RecordsLabel]) -> bool:
        """Return whether another node now waits for these shards. Raises Refused if all decline."""
        self._own = own
        self._records = records
        if not own and self.to_partner is not None:
            self.to_partner.pledge(records, 0)
        if own:
            self._pledged = self._first_that_takes(lambda sender: sender.pledge(records, _size_of(own)))
        return bool(own) and self._pledged is not None

    def keep_promise(self, on_progress: Callable[[], None], *, with_all: bool) -> str:
        """See `mover_calls.HandOver`. Raises Refused.

        Rule "Hand-over": A node that leaves gives its newest shards, and those that it has taken over, to its partner.
        If that has gone or leaves too, they go to another member or to a spare, with the partners' snapshot.
        Why: Notices come together, and a rolling drain removes one node after the other.
        Checked in tests/rescue/unit/mover/test_hand_over.py.
        """
        copies = self._node.copies.whole()
        needed = [*self._own, *(copy for copy in copies if copy.is_inherited)]
        names = self._node.sent | {copy.label.name for copy in copies}
        older: list[Shard] = [*copies, *(shard for shard in self._node.in_slots() if shard.label.name in names)]

        def give(sender: Sender) -> None:
            sender.pledge(self._records, _size_of(needed))
            sender.hand_over(needed, self._records_of(needed), on_progress)
            if with_all or sender is not self.to_partner:
                with suppress(Refused):  # the other node may have no room for these
                    # A partner that lives passes its own records on, which may be newer.
                    sender.hand_over(older, self._records_of(older) if with_all else (), on_progress)
            sender.withdraw()

        taker = self._first_that_takes(give) if needed else None
        self._own = ()
        return "" if taker is None else taker.partner.node_name

    def end(self) -> None:
        """See `Sender.end`."""
        self._has_ended = True
        for sender in filter(None, (self.to_partner, *self._to_heirs.values())):
            sender.end()

    def _first_that_takes(self, offer: Callable[[Sender], None]) -> Sender | None:
        """None: no other node is known. Raises Refused."""
        problems: dict[Sender, str] = {}
        for sender in self._senders():
            if sender in problems:
                continue
            try:
                offer(sender)
            except Refused as why:
                problems[sender] = str(why)
            else:
                return sender
        if problems:
            raise Refused("; ".join(problems.values()))
        return None

    def _senders(self) -> Iterator[Sender]:
        yield from filter(None, (self._pledged, self.to_partner))
        known = filter(None, (self.seat.partners, self._node.seat.partners))
        for heir in (heir for partners in known for heir in partners.heirs if not self._has_ended):
            if heir not in self._to_heirs:
                self._to_heirs[heir] = Sender(self._node, self.seat, heir, is_training=False)
            yield self._to_heirs[heir]

    def _records_of(self, found: Sequence[Shard]) -> list[RecordsLabel]:
        wanted = {(shard.label.training, rank) for shard in found for rank in shard.label.ranks}
        labels = self._node.bundles.labels()
        return [label for label in labels if any((label.training, rank) in wanted for rank in label.ranks)]


def _size_of(found: Sequence[Shard]) -> int:
    return sum(shard.label.end for shard in found)
