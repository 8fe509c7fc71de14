"""What the policy for failures remembers of a job."""

from __future__ import annotations

from immutables import Map
from msgspec import Struct

from rendezvousd.common.model import NO_ROUND, RoundUid
from rendezvousd.common.pauses import NO_PAUSES, Pauses
from rendezvousd.core.durability import InHistory, InRecord, OnNodes, Transient
from rendezvousd.core.failures.ledger import FaultLedger
from rendezvousd.core.failures.silence_wait import Silence
from rendezvousd.core.failures.streak import Streak
from rendezvousd.core.membership.node import NodeUid


class PeerCheck(Struct, frozen=True, kw_only=True):
    """The test of which members of a broken round can connect to each other, and the nodes that it keeps out. See
    peers.py."""

    round_uid: RoundUid = NO_ROUND  # the last round that was considered
    members: tuple[NodeUid, ...] = ()  # they connect to each other; empty: no check is open
    due_at: float | None = None  # when it ends without the missing replies
    apart: Map[NodeUid, tuple[NodeUid, ...]] = Map()  # nodes that sit out until these others reach them
    library: str = ""  # whose path must work too; empty: none


class JobFailures(Struct, frozen=True, kw_only=True):
    """What a job remembers of its failures, to decide about the next one."""

    hosts: InRecord[OnNodes[FaultLedger]] = (
        FaultLedger()
    )  # the memo has all of it, and the record what pauses depend on
    streak: OnNodes[InHistory[Streak]] = Streak()  # see verdicts.py; the history has a part of it after the job's end
    streak_at: Transient[float | None] = None  # when this daemon has made it; None: an earlier one has
    replaced: Transient[str] = ""  # uid of the member in whose place the next round tries a spare
    silence: Transient[Silence] = Silence()  # the present or the last one
    peer_check: Transient[PeerCheck] = PeerCheck()
    apart_at: InRecord[float | None] = None  # since when rounds are formed, but members do not reach each other
    unfit_due_at: Transient[Map[str, float]] = Map()  # by node uid: when an unfit node is evaluated next
    unfit_basis: Transient[tuple[bool, ...]] = ()  # what those evaluations depend on
    pauses: OnNodes[Pauses] = NO_PAUSES  # see pauses.py
    ends_with_loss: OnNodes[bool | None] = None  # no node has asked for fault tolerance; None: none has reported
    late_round: OnNodes[int] = 0  # since which workers are no forks; 0: they may be
    has_excused_slots: Transient[bool] = False  # see `Recap.blames_slots`
