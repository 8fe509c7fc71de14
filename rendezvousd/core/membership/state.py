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


class NodeCounts(Struct, frozen=True, gc=False):
    """Counts of the admitted nodes, so that `settle` need not look at every node. Each is always the sum over
    `Job.nodes` of what counts.py derives from one node. In a whole job, services count only where a field says so."""

    usable: int = 0  # can get a seat in the next round
    members: int = 0  # `Node.member`, and not overdue. No round is sealed until all are ready
    members_ready: int = 0  # at most `members`; 0 while a round runs
    holders: int = 0  # at most `members`: those with `Node.keeps_state`
    newcomers_ready: int = 0  # at most `usable`: those that are READY without a seat
    returning: int = 0  # at most `newcomers_ready`: those that have had workers, with `Node.has_got_ready`
    unready: int = 0  # at most `usable`: those that are UNREADY
    getting_ready: int = 0  # at most `unready`: those with `Node.gets_ready`

    # Of the nodes that are RUNNING. All are 0 unless a round runs or is recovered.
    training: int = 0  # their workers run
    linked: int = 0  # with `Node.is_linked`
    promised: int = 0  # members with a StopPromise
    refused: int = 0  # at most `promised`: their workers cannot stop by themselves

    # No round is sealed until `busy` is 0. The next three are disjoint subsets of it.
    busy: int = 0  # BUSY and not overdue, with services
    inherited: int = 0  # their `last_task` is unknown, because they have not reported to this leader; with services
    undecided: int = 0  # with LastTask.UNDECIDED
    finishing: int = 0  # with LastTask.RUNS

    # With services.
    sitting_out: int = 0  # have `cooling_until_at`, and are not leaving. None of them is usable
    suspended: int = 0  # at most `sitting_out`: those whose workers have failed
    seen: int = 0  # have read the outcome; 0 until the job has ended
    unfit: int = 0  # none of them is usable
    # The nodes that fail each built-in health check, also a distrusted one. No value is 0. Empty in `Job.parts`.
    failing: Map[str, int] = Map()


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
