"""Whether each node of a round had a right to its seat, and to its rank."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from tests.sim.world.round_record import ObservedRound

if TYPE_CHECKING:
    from tests.sim.world.checker import HistoryChecker

# From reading a report to folding it, including the turns of a busy daemon.
FOLD_S = 0.05
# The time of a commit when etcd is healthy.
COMMIT_S = 0.5


class Seats:
    def __init__(self, checker: HistoryChecker) -> None:
        self._checker, self._world = checker, checker.world

    def assigned(self, record: ObservedRound, uid: str, seat: Any) -> None:
        """A node has received its seat for the first time."""
        self._tiles(record, seat)
        self.seated(record, uid)
        if len(record.seats) == seat.group_size:
            self._members_first(record)
            self._host_returns(record)

    def _tiles(self, record: ObservedRound, seat: Any) -> None:
        taken: dict[int, str] = {}
        for uid, first, slots in record.seats.values():
            for rank in range(first, first + slots):
                if rank in taken or rank >= seat.world_size:
                    self._world.fail(
                        "Ranks tile", f"rank {rank} of {seat.world_size} in {record.uid[:6]} is assigned wrongly"
                    )
                taken[rank] = uid
        if len(record.seats) == seat.group_size and len(taken) != seat.world_size:
            self._world.fail("Ranks tile", f"{record.uid[:6]} has {len(taken)} of {seat.world_size} ranks")

    def seated(self, record: ObservedRound, uid: str) -> None:
        """Return whether this node had a right to a seat when the round was sealed."""
        self._checker.stops.seated(record, uid)
        fact = record.facts.get(uid)
        if fact is None:
            self._world.fail(
                "Offer", f"{uid} has a seat in {record.uid[:6]} and never reported to {record.daemon.name}"
            )
            return
        if self._checker.barred.get(uid, 1e9) < record.sealed_at - FOLD_S - COMMIT_S:
            self._world.fail("Leaving is a state", f"{uid} is gone for good, and assigned a seat of {record.uid[:6]}")
        if record.before not in fact.offered:
            named = sorted(after[:6] for after in fact.offered)
            self._world.fail(
                "Offer", f"{uid} is assigned a seat after {record.before[:6]}, having named {named} as over"
            )
        tolerance = FOLD_S + 20 * record.daemon.turn_s + (COMMIT_S if self._checker.cluster.etcd is not None else 0.0)
        if fact.over_for_s > tolerance and self._checker.cluster.calm_backend():
            self._world.fail(
                "Offer", f"{uid} is assigned a seat of {record.uid[:6]}, its stream gone for {fact.over_for_s:.2f} s"
            )

    def _members_first(self, record: ObservedRound) -> None:
        last = self._checker.books.get(record.before)
        if last is None or last.broken_at is None or not last.seats or not record.trainers - last.trainers:
            return
        for uid in sorted(last.trainers - record.trainers):
            fact = record.facts.get(uid)
            if (
                fact is None
                or fact.leaving
                or fact.gets_ready
                or uid in self._checker.barred
                or uid in self._checker.stops.requested
                or fact.over_for_s > 0
                or fact.silent_s > 2.5
            ):
                continue
            if fact.missed == record.before or self._missed_another(record, last, uid):
                continue  # it was lost, and is a newcomer now
            if self._failed_twice(uid, last) or (fact.failed_at_start and uid.partition(".")[0] in _failed(last)):
                continue  # it may have to sit out
            if self._may_be_flaky(uid, last):
                continue
            shapes = self._checker.shapes
            if shapes.may_be_unfit(uid) or shapes.may_be_left_over(uid, record.members - last.members):
                continue
            if (
                fact.offer_after == record.before
                and not fact.alive
                and last.sent is not None
                and not self._checker.cluster.plan.any_harsh
            ):
                self._world.fail("Members first", f"{uid} loses its seat in {record.uid[:6]} to a newcomer")

    def _missed_another(self, record: ObservedRound, last: ObservedRound, uid: str) -> bool:
        """Return whether the leader of the last round, which is another one, may have lost this node."""
        return last.daemon is not record.daemon and self._checker.in_trouble(uid.partition(".")[0], 0.0)

    def _host_returns(self, record: ObservedRound) -> None:
        """Check that a host of the daemon takes its rank again if all others of the last round are there. They know
        which rank it had."""
        last, host = self._checker.books.get(record.before), self._checker.cluster.host
        if not host or last is None or last.sent is None or len(record.seats) < last.sent[1] or self._names_twice():
            return
        if self._checker.job.plan.wide.shape is not None:
            return  # segments take precedence, and a spare may have the seat
        ranks = [
            {uid.partition(".")[0]: (rank, uid) for rank, (uid, *_) in found.seats.items()} for found in (last, record)
        ]
        others = last.trainers & record.trainers
        if host in ranks[0] and host in ranks[1] and 0 < len(others) == last.sent[1] - 1:
            (before, old), (rank, new) = ranks[0][host], ranks[1][host]
            if old != new and before != rank:
                self._world.fail("Ranks are kept", f"{new} gets group rank {rank}, and {old} had {before}")

    def _names_twice(self) -> bool:
        return any(node.kind == "name" for node in self._checker.job.nodes.values())

    def _may_be_flaky(self, uid: str, last: ObservedRound) -> bool:
        """Return whether this host has had a fault in two rounds, with any launcher (Standing)."""
        faults = 0
        record: ObservedRound | None = last
        while record is not None:
            hosts = {worker.node.name for worker in record.failures if worker.own_fault}
            hosts |= {dead.partition(".")[0] for dead in record.deaths}
            faults += uid.partition(".")[0] in hosts
            record = self._checker.books.get(record.before)
        return faults > 1

    def _failed_twice(self, uid: str, last: ObservedRound) -> bool:
        """Return whether workers of this node failed in this round and in an earlier one, and no others between that
        the daemon must know of."""
        name, before = uid.partition(".")[0], self._checker.books.get(last.before)
        while before is not None and name not in _failed(before):
            if any(worker.own_fault for worker in before.failures):
                return False
            before = self._checker.books.get(before.before)
        return before is not None and name in _failed(last)


def _failed(record: ObservedRound) -> set[str]:
    """Return the hosts whose workers failed in this round, and not because their launcher was killed."""
    return {worker.node.name for worker in record.failures} - {uid.partition(".")[0] for uid in record.deaths}
