"""The values of a job: its nodes, its last sealed round, and what is known about how that round ended.

Everything here is immutable. Instants (`..._at`) are seconds of the daemon's own clock. They have no meaning elsewhere
and are never stored. Durations end in `_s`. Immutable values form no cycles, so those that exist for each node are
hidden from the garbage collector.
"""

from __future__ import annotations

from typing import TypeAlias

from immutables import Map
from msgspec import Struct
from msgspec.structs import replace

from rendezvousd.common.model import JobUid, JobWatermark
from rendezvousd.core.diagnosis.state import JobVitals
from rendezvousd.core.failures.ledger import Ledger, Standing
from rendezvousd.core.failures.silence_wait import Silence
from rendezvousd.core.failures.state import PeerCheck
from rendezvousd.core.membership.cause import Cause
from rendezvousd.core.membership.census import Census, Version
from rendezvousd.core.membership.command import Command
from rendezvousd.core.membership.job_spec import JobSpec
from rendezvousd.core.membership.lineup import PLAIN, Lineup, Part
from rendezvousd.core.membership.node import Departure, Node, NodeUid
from rendezvousd.core.membership.state import Domains, Ending, NodeCounts, Recovery, UnreachableWait
from rendezvousd.core.round import Round
from rendezvousd.core.scaling.state import GrowthBackoff
from rendezvousd.core.status.state import Loss
from rendezvousd.core.work import JobWork

_NO_NODES = NodeCounts()


class Job(Struct, frozen=True, kw_only=True):
    """One training run. Immutable: every change makes a new one."""

    run_id: str
    uid: JobUid
    seed: str  # random for each term of a daemon; round uids are derived from it
    spec: JobSpec
    submitted: JobSpec | None = None  # the options of its first node, if an operator has changed some
    lineup: Lineup = PLAIN
    began_at: float
    timed: bool = True  # False: it began under an earlier daemon, some time before `began_at`
    submission: str = ""  # token of the submission that began the job; empty: none
    exclusive: str = ""  # token of the first node whose token is exclusive; empty: none
    command: Command | None = None  # of the first node that reported one to this daemon. Not stored
    commands: tuple[Command, ...] = ()  # that the members of its last round run; empty: unknown
    trainings: tuple[str, ...] = ()  # where its rescues are; see rescue.trainings
    lineage: str = ""  # of the first node that reported one
    users: tuple[int, ...] = ()  # the uids of its nodes on the daemon's host; see identity.users
    age_s: float = 0.0  # at `began_at`, according to its history. Not stored
    nodes: Map[NodeUid, Node] = Map()
    arrivals: int = 0
    gone: Map[NodeUid, Departure] = Map()
    departures: int = 0
    round: Round | None = None  # the last round that was sealed
    last_cause: Cause | None = None  # why the round before it broke
    watermark: JobWatermark = JobWatermark()
    backoff: GrowthBackoff = GrowthBackoff()
    ending: Ending | None = None
    recovering: Recovery | None = None
    hosts: Ledger = Ledger()  # the memo has all of it, and a record what pauses depend on
    # For OnDaemonLoss.STOP: the longest lease that a node of this job may have received, and the unreachable nodes.
    lease_s: float = 0.0
    unreachable_waits: Map[NodeUid, UnreachableWait] = Map()
    answered_until_at: float = 0.0  # an earlier leader may have answered nodes until then
    # The job was founded by a node that knew of no round, on a daemon without memory. Until this instant it yields to
    # an older job if a node of that job returns.
    provisional_until_at: float = 0.0
    expects_until_at: float = 0.0  # until then, its first round waits for nodes of such an older job. Not stored
    notice: str = ""  # a warning for the next round. Not stored
    peer_check: PeerCheck = PeerCheck()  # not stored: the next broken round is checked again
    work: JobWork = JobWork()
    silence: Silence = Silence()  # the present or the last one. Not stored
    losses: tuple[Loss, ...] = ()  # the latest ones. Not stored
    vitals: JobVitals = JobVitals()  # not stored
    counts: NodeCounts = NodeCounts()
    parts: Map[Part, NodeCounts] = Map()  # of each service, and of each role if the lineup has roles
    domains: Domains = Domains()
    census: Census = Census()
    outvoted: frozenset[Version] = frozenset()  # see identity.programs. Not stored
    distrusted: frozenset[str] = frozenset()  # health checks that most nodes fail. Not stored
    # When each condition began. None: it does not hold.
    last_arrival_at: float = 0.0  # when the last newcomer arrived
    enough_at: float | None = None  # enough nodes are ready for a round
    short_at: float | None = None  # fewer than min_nodes are usable
    apart_at: float | None = None  # rounds are formed, but members do not reach each other
    waiting_at: float | None = None  # a ready node waits while a round runs
    lost_at: float | None = None  # no node is left, and members of the last round were lost
    hold_until_at: float | None = None  # until then, other nodes wait for the lost ones
    scan_at: float | None = None  # the earliest `due_at` or end of a pause of any node, or earlier

    def counts_of(self, part: Part) -> NodeCounts:
        return self.parts.get(part, _NO_NODES)

    def case_of(self, node: Node) -> Standing | None:
        """Return the standing of the host of this node. None: it is sound."""
        return self.hosts.case_of(node.key) if self.hosts.cases else None

    def with_ending(self, ending: Ending) -> Job:
        """Return the job with this `ending`, and without the timers and the peer check of a live job."""
        return replace(self, ending=ending, peer_check=PeerCheck(), short_at=None, enough_at=None, waiting_at=None)

    @property
    def has_chaos(self) -> bool:
        """Whether a member of the last round has caused a fault of `--chaos`."""
        return self.vitals.round == self.watermark.round and self.vitals.of_round.has_chaos

    @property
    def agreed(self) -> JobSpec:
        """The options that all nodes must agree with."""
        return self.spec if self.submitted is None else self.submitted

    @property
    def running(self) -> Round | None:
        """The round in which workers may act. None if there is none."""
        if self.ending is None and self.round is not None and self.round.broken_at is None:
            return self.round
        return None

    @property
    def is_wholly_silent(self) -> bool:
        """Whether it has nodes, and all of them are silent members."""
        return 0 < len(self.nodes) == len(self.silence.nodes)

    @property
    def gathering(self) -> bool:
        return self.ending is None and self.running is None

    @property
    def cause_open(self) -> bool:
        """Whether the last round broke and its root cause is not fixed yet."""
        return self.round is not None and self.round.broken_at is not None and not self.round.final


# What a row of failures.precedence returns: the job with what it has noted, and the round's new causes. None: they
# stay.
Examined: TypeAlias = tuple[Job, tuple[Cause, ...] | None]
