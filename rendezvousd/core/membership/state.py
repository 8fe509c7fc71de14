"""The small values of membership that a `Job` and a `Round` consist of."""

from __future__ import annotations

import enum

from immutables import Map
from msgspec import Struct

from rendezvousd.common.model import Outcome, RoundUid
from rendezvousd.core.durability import InRecord, Transient
from rendezvousd.core.membership.cause import Cause
from rendezvousd.core.membership.command import Command
from rendezvousd.core.membership.node import NodeReport, NodeUid


class Seat(Struct, frozen=True, kw_only=True, gc=False):
    """The place of one node in a round: its group rank, the ranks of its workers, and the address of its offer. It
    never changes."""

    uid: NodeUid
    name: str
    group_rank: int
    slots: int
    first_rank: int
    role: str
    role_first_rank: int
    role_world_size: int
    address: str
    port: int
    offer_id: str
    domain: str = ""


class MembershipEnd(enum.Enum):
    """How the membership of a node in a round ended."""

    SUCCEEDED = "succeeded"
    FAILED = "failed"
    STOPPED = "stopped"
    LOST = "lost"
    LEFT = "left"
    OVERRUN = "overrun"  # it never reported an end, and the daemon gave it up


class Ending(Struct, frozen=True, kw_only=True):
    """How a job ended."""

    outcome: InRecord[Outcome]
    at: Transient[float]
    exit_code: InRecord[int]
    cause: InRecord[Cause | None] = None
    may_exit: InRecord[bool] = False
    timed: Transient[bool] = True  # False: it ended under an earlier daemon, some time before `at`
    unix_s: InRecord[float] = 0.0  # for people; the engine sets it. 0: unknown
    silent_s: Transient[float] = 0.0  # its nodes had been silent for this long at `at`
    ran: Transient[tuple[Command, ...]] = ()  # the commands that have succeeded; empty: unknown
    # The name, the content and the folder of each of their scripts; empty: unknown
    programs: Transient[frozenset[tuple[str, str, str]]] = frozenset()


class NodeCounts(Struct, frozen=True, kw_only=True):
    """Counts of the admitted nodes. counts.update_node maintains them, so that `settle` need not look at every node.

    In the counts of a whole job, the fields about seats and training leave out its services.
    """

    members: int = 0  # have a seat and can use it
    members_ready: int = 0
    newcomers_ready: int = 0  # have no seat and can get one
    usable: int = 0  # can get a seat in the next round
    unready: int = 0  # usable, without processes and without a valid offer
    busy: int = 0  # have processes that must stop first
    getting_ready: int = 0  # of the unready ones, those that start workers without a round
    returning: int = 0  # ready newcomers that have had a seat, and have replaced workers without a round
    sitting_out: int = 0
    suspended: int = 0  # of these, because their workers failed
    seen: int = 0  # have read the outcome
    training: int = 0  # members whose workers run
    linked: int = 0  # members of the running round with `Work.has_link`
    promised: int = 0  # members with a StopPromise about the running round
    refused: int = 0  # of these, whose workers cannot stop by themselves
    holders: int = 0  # members with a worker that keeps the state for the next round
    armed: int = 0  # busy nodes that have not yet reported whether they can rescue their round
    rescuers: int = 0  # busy nodes that can
    inherited: int = 0  # busy nodes that have not reported to this leader; one may write a rescue
    unfit: int = 0
    failing: Map[str, int] = Map()  # nodes that fail a built-in health check, by check


class Domains(Struct, frozen=True):
    """Counts of the nodes in each domain, if the job has segments. membership.shape maintains them."""

    nodes: Map[str, tuple[int, int]] = Map()  # the usable ones, and those of them that are members or ready
    usable: int = 0  # the sums of these, without the rests that fill no segment
    able: int = 0


class Recovery(Struct, frozen=True, kw_only=True):
    """A round that an earlier daemon sealed, while this daemon collects the reports of its members in order to adopt
    it."""

    uid: RoundUid
    number: int
    size: int
    began_at: float
    last_at: float  # when the last of its members reported for the first time
    reports: Map[NodeUid, NodeReport] = Map()  # the latest report of each of its members


class UnreachableWait(Struct, frozen=True, kw_only=True):
    """With `--on-daemon-loss=stop`, the wait until the workers of an unreachable node have surely ended. No round is
    sealed before `until_at`."""

    name: str  # of the node; empty: unknown
    round_uid: RoundUid  # the round of the workers
    bound_s: float  # the workers have ended this long after the daemon last read from the node
    until_at: float
