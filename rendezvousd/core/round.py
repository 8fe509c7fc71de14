"""One round of a job. Like `Job`, it has fields of several folders."""

from __future__ import annotations

from immutables import Map
from msgspec import Struct

from rendezvousd.common.model import RoundUid
from rendezvousd.core.diagnosis.culprit_excuses import AwaitedWorker
from rendezvousd.core.diagnosis.ring import Ring
from rendezvousd.core.durability import Derived, InRecord, OnNodes, Transient
from rendezvousd.core.membership.cause import Cause
from rendezvousd.core.membership.node import NodeUid
from rendezvousd.core.membership.state import MembershipEnd, Seat
from rendezvousd.core.rescue.pairing import Pairing


class HangCheck(Struct, frozen=True, kw_only=True):
    """The daemon's request to all members of a round for evidence about their workers, such as stacks, and the replies
    so far. It decides whether the round hangs."""

    number: int = 0  # 0: there was none in this round
    due_at: float | None = None  # when it ends without the missing replies; None: it has ended
    replies: Map[NodeUid, None] = Map()
    next_at: float | None = None  # when the next one begins, if workers may still hang
    is_second: bool = False  # the one before had too little evidence
    awaited: Map[int, AwaitedWorker] = Map()  # by rank: what the one before has found


class StopPlan(Struct, frozen=True, kw_only=True):
    """The plan to stop all workers of a round at the same call of `should_stop()`, so that they can save their state.
    See scaling/drains.py."""

    cause: Cause  # why the round breaks when its workers have stopped
    grace_s: float
    until_at: float  # the end of the grace
    call: int = 0  # the call of should_stop() at which all workers stop; 0: not agreed yet


class Round(Struct, frozen=True, kw_only=True):
    """One generation of a job's workers: a fixed set of nodes with their ranks, and what is known of how it ended."""

    uid: InRecord[RoundUid]
    number: InRecord[int]
    seats: InRecord[tuple[Seat, ...]]  # of the nodes that train, by group rank
    services: InRecord[tuple[Seat, ...]] = ()  # their numbers continue those of `seats`, and are no ranks
    index: Derived[
        Map[NodeUid, int]
    ]  # the position of each member in `members`, which is the group rank of one that trains
    world_size: Derived[int]
    restart_count: InRecord[int]
    sealed_at: Transient[float]
    admitted: InRecord[bool]  # it has a node that was not in the round before
    given_up: InRecord[Map[NodeUid, MembershipEnd]] = Map()  # seats given up, for this round and the next
    ends: InRecord[Map[NodeUid, MembershipEnd]] = Map()
    causes: InRecord[tuple[Cause, ...]] = ()  # why it broke, the most likely cause first; bounded
    unreachable: InRecord[frozenset[NodeUid]] = frozenset()  # members that could not reach the bootstrap store
    broken_at: InRecord[float | None] = None
    final: InRecord[bool] = False  # the end of every member is known, and the cause is fixed
    done: InRecord[int] = 0  # nodes that train, and have succeeded before it broke
    stop: InRecord[StopPlan | None] = None  # while its workers stop between two steps
    notice: InRecord[str] = ""  # warnings for the users of all nodes, one on each line
    same_training: InRecord[bool] = False  # see scaling/same_training.py
    elastic_nodes: InRecord[int] = 0  # with `same_training`: the greatest size of the job; 0: its size is fixed
    host_seat: OnNodes[int] = 0  # the group rank, plus 1, of the node that hosts this daemon; 0: none
    scripts: OnNodes[tuple[str, ...]] = ()  # digests of the members' scripts; nodes compare theirs
    alike_roles: OnNodes[tuple[str, ...]] = ()  # roles whose members all have the same arguments
    ring: OnNodes[Ring] = Ring()  # nodes check their paths when the round begins
    pairing: OnNodes[Pairing] = Pairing()  # nodes keep their part; no record may have its secret key
    hang_check: Transient[HangCheck] = HangCheck()
    outlived: Transient[NodeUid] = NodeUid("")  # the host of an earlier leader, if it has reported since the break

    @property
    def master(self) -> Seat:
        """The seat of group rank 0, whose node serves the bootstrap store."""
        return self.seats[0]

    @property
    def members(self) -> tuple[Seat, ...]:
        """All seats: those of the nodes that train, then those of the services."""
        return self.seats + self.services

    @property
    def has_ended(self) -> bool:
        """Whether the end of every member is known."""
        return len(self.ends) >= len(self.index)

    def seat_of(self, uid: NodeUid) -> Seat:
        at = self.index[uid]
        return self.seats[at] if at < len(self.seats) else self.services[at - len(self.seats)]

    def is_service(self, uid: NodeUid) -> bool:
        return self.index.get(uid, 0) >= len(self.seats)

    def trainers_in(self, marks: Map[NodeUid, MembershipEnd]) -> int:
        """Return how many of the nodes in `marks` train, and are no services. `marks` is `ends` or `given_up`."""
        return len(marks) - sum(seat.uid in marks for seat in self.services)

    @property
    def cause(self) -> Cause | None:
        """Why the round broke, as far as it is known. None while it runs."""
        return self.causes[0] if self.causes else None
