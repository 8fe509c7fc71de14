"""The whole state of one job. It is a plain value, which every folder of the core imports.

Instants (`..._at`) are seconds of the daemon's own clock, and have no meaning on another host. Durations end in `_s`.
The marker in the type of a field says whether it outlives the daemon (durability.py).
"""

from __future__ import annotations

from typing import TypeAlias

from immutables import Map
from msgspec import Struct
from msgspec.structs import replace

from rendezvousd.common.model import JobUid, JobWatermark
from rendezvousd.core.diagnosis.state import JobDiagnosis
from rendezvousd.core.durability import Derived, InRecord, OnNodes, Transient
from rendezvousd.core.failures.ledger import Standing
from rendezvousd.core.failures.state import JobFailures, PeerCheck
from rendezvousd.core.identity.state import JobIdentity
from rendezvousd.core.membership.cause import Cause
from rendezvousd.core.membership.census import Census, Version
from rendezvousd.core.membership.command import Command
from rendezvousd.core.membership.job_spec import JobSpec
from rendezvousd.core.membership.lineup import PLAIN, Lineup, Part
from rendezvousd.core.membership.node import Departure, Node, NodeUid
from rendezvousd.core.membership.state import Domains, Ending, NodeCounts, Recovery, UnreachableWait
from rendezvousd.core.rescue.state import JobRescue
from rendezvousd.core.round import Round
from rendezvousd.core.scaling.state import JobScaling
from rendezvousd.core.status.state import JobStatus

_NO_NODES = NodeCounts()


class Job(Struct, frozen=True, kw_only=True):
    """One training run, with its nodes and its last round. Immutable: every change makes a new one.

    The fields of membership are not nested, because each report of each node replaces some of them.
    """

    # Membership: the job and its last round
    run_id: InRecord[str]
    uid: InRecord[JobUid]
    seed: Transient[str]  # random for each term of a daemon; round uids are derived from it
    began_at: Transient[float]
    timed: Transient[bool] = True  # False: it began under an earlier daemon, some time before `began_at`
    spec: InRecord[JobSpec]
    submitted: InRecord[JobSpec | None] = None  # the options of its first node, if an operator has changed some
    lineup: InRecord[Lineup] = PLAIN
    watermark: InRecord[OnNodes[JobWatermark]] = JobWatermark()  # the last round's number, and the restarts used
    round: InRecord[Round | None] = None  # the last round that was sealed
    commands: InRecord[tuple[Command, ...]] = ()  # that its members run; empty: unknown
    last_cause: InRecord[Cause | None] = None  # why the round before it broke
    notice: Transient[str] = ""  # a warning for the next round
    recovering: InRecord[Recovery | None] = None  # a round of an earlier daemon, whose members are reporting
    ending: InRecord[Ending | None] = None
    # Membership: the nodes
    nodes: InRecord[Map[NodeUid, Node]] = Map()
    arrivals: InRecord[int] = 0
    gone: InRecord[Map[NodeUid, Departure]] = Map()  # they have left for good
    departures: InRecord[int] = 0
    started_nodes: OnNodes[int] = 0  # launchers that the scheduler has started; 0: unknown
    expected_nodes: OnNodes[int] = 0  # that may come for the first round; 0: unknown
    counts: Derived[NodeCounts] = NodeCounts()
    parts: Derived[Map[Part, NodeCounts]] = Map()  # of each service, and of each role if the lineup has roles
    domains: Derived[Domains] = Domains()
    census: Derived[Census] = Census()
    # Membership: the waits. None: the condition does not hold.
    last_arrival_at: Transient[float] = 0.0  # when the last newcomer arrived
    enough_at: Transient[float | None] = None  # since when enough nodes are ready for a round
    short_at: Transient[float | None] = None  # since when fewer than min_nodes are usable
    waiting_at: Transient[float | None] = None  # since when a ready node waits while a round runs
    lost_at: InRecord[float | None] = None  # since when no node is left, and members of the last round are lost
    hold_until_at: Derived[float | None] = None  # until then, other nodes wait for the lost ones
    scan_at: Derived[float | None] = None  # the earliest `due_at` or end of a pause of any node, or earlier
    provisional_until_at: Transient[float] = 0.0  # until then, it yields to an older job; see recover.yields_to
    expects_until_at: Transient[float] = 0.0  # until then, its first round waits for nodes of such an older job
    lease_s: InRecord[float] = 0.0  # the longest that a node may have received; see worker_lease.py
    unreachable_waits: InRecord[Map[NodeUid, UnreachableWait]] = Map()
    answered_until_at: Transient[float] = 0.0  # an earlier leader may have answered nodes until then

    # Other folders set these, and membership obeys them.
    node_counts: OnNodes[tuple[int, ...]] = ()  # the only sizes of a round, sorted; empty: any
    nodes_max: Transient[int] = 0  # a larger round has failed; 0: no limit
    outvoted: Derived[frozenset[Version]] = frozenset()  # versions of scripts that get no seat
    distrusted: Derived[frozenset[str]] = frozenset()  # health checks that keep no node from a seat
    retry_at: Transient[float | None] = None  # no round is sealed before the next try of an outage

    # Each of these belongs to the folder with its name. Membership reaches them only through `has_chaos` and
    # `with_ending`.
    identity: JobIdentity = JobIdentity()
    failures: JobFailures = JobFailures()
    diagnosis: JobDiagnosis = JobDiagnosis()
    scaling: JobScaling = JobScaling()
    rescue: JobRescue = JobRescue()
    status: JobStatus = JobStatus()

    def counts_of(self, part: Part) -> NodeCounts:
        """Return the counts of the nodes that have this role or run this service."""
        return self.parts.get(part, _NO_NODES)

    def case_of(self, node: Node) -> Standing | None:
        """Return what the fault ledger holds against the host of `node`: a suspicion, or the verdict that it is bad.
        None: the host is sound."""
        return self.failures.hosts.case_of(node.key) if self.failures.hosts.cases else None

    def with_ending(self, ending: Ending) -> Job:
        """Return a copy that has ended with `ending`. Its timers for the next round and its peer check are cleared."""
        return replace(
            self,
            ending=ending,
            short_at=None,
            enough_at=None,
            waiting_at=None,
            failures=replace(self.failures, peer_check=PeerCheck()),
        )

    @property
    def has_chaos(self) -> bool:
        """Whether a member of the last round has caused a fault of `--chaos`."""
        return self.diagnosis.round == self.watermark.round and self.diagnosis.of_round.has_chaos

    @property
    def agreed(self) -> JobSpec:
        """The options that a joining node must match: those with which the job was submitted, even if an operator has
        changed `spec` since."""
        return self.spec if self.submitted is None else self.submitted

    @property
    def round_sizes(self) -> tuple[int, ...]:
        """The only numbers of nodes that a round may have, sorted. Empty: any multiple of `spec.unit`."""
        sizes = self.node_counts or self.spec.divisors
        if not self.nodes_max:
            return sizes
        unit = self.spec.unit
        return tuple(it for it in sizes or range(unit, self.nodes_max + 1, unit) if it <= self.nodes_max) or sizes

    @property
    def running(self) -> Round | None:
        """The round in which workers may act. None if there is none."""
        if self.ending is None and self.round is not None and self.round.broken_at is None:
            return self.round
        return None

    @property
    def is_wholly_silent(self) -> bool:
        """Whether the job has nodes, and each of them is a member that keeps its seat although its lease has
        expired."""
        return 0 < len(self.nodes) == len(self.failures.silence.nodes)

    @property
    def gathering(self) -> bool:
        """Whether the job waits for its next round: it has not ended, and no round runs."""
        return self.ending is None and self.running is None

    @property
    def cause_open(self) -> bool:
        """Whether the last round broke and its root cause is not fixed yet."""
        return self.round is not None and self.round.broken_at is not None and not self.round.final


# What a row of failures.precedence returns: the job with what it has noted, and the round's new causes. None: they
# stay.
Examined: TypeAlias = tuple[Job, tuple[Cause, ...] | None]
