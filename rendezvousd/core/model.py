"""The values of a job: its nodes, its last sealed round, and what is known about how that round ended.

Everything here is immutable. Instants (`..._at`) are seconds of the daemon's own clock. They have no meaning elsewhere
and are never stored. Durations end in `_s`. Immutable values form no cycles, so those that exist for each node are
hidden from the garbage collector.
"""

from __future__ import annotations

import enum
import math
from typing import NewType, TypeAlias

from immutables import Map
from msgspec import Struct

from rendezvousd.common.model import (
    NO_ROUND,
    Grow,
    Hang,
    Health,
    JobUid,
    JobWatermark,
    LateSeat,
    OnDaemonLoss,
    Outcome,
    RoundUid,
    StopPromise,
    WorkerGroupPhase,
)
from rendezvousd.common.program import Program
from rendezvousd.common.services import Need
from rendezvousd.common.vitals import Description
from rendezvousd.core.census import NO_ENTRY, Call, Census, Entry, Version
from rendezvousd.core.command import Command
from rendezvousd.core.excuses import Seen
from rendezvousd.core.ledger import Fault, Host, Kind, Ledger, Standing
from rendezvousd.core.lineup import PLAIN, Lineup, Part
from rendezvousd.core.pairing import Pairing
from rendezvousd.core.ring import Ring
from rendezvousd.core.settings import Timing
from rendezvousd.core.silence import Silence
from rendezvousd.core.vitals import JobVitals
from rendezvousd.core.work import JobWork, Work

NodeUid = NewType("NodeUid", str)

# How far back an event is dated that happened at an unknown time under an earlier leader. Nodes report the true age of
# their failures, which may be consequences of this event, and no failure waits this long for a daemon.
LONG_AGO_S = 2.0**24


class JobSpec(Struct, frozen=True, kw_only=True):
    """Options that all nodes of a job must agree on."""

    min_nodes: int
    max_nodes: int
    max_restarts: int = 0
    on_daemon_loss: OnDaemonLoss = OnDaemonLoss.CONTINUE
    grow: Grow = Grow.QUIET
    # The number of nodes that an operator wants, from min_nodes to max_nodes; 0: as many as there are.
    target_nodes: int = 0
    # How long workers may save their state before an operator's change of the number of nodes. 0: they are stopped at
    # once.
    scale_grace_s: float = 0.0
    # min_nodes, max_nodes and target_nodes are multiples of these two. See core.shape.
    node_multiple: int = 1
    segment_size: int = 0  # 0: no segments
    timing: Timing = Timing()
    # Fields of `timing` that the node set itself, and "lease_s". The others are defaults of its daemon.
    given: tuple[str, ...] = ()

    @property
    def wanted_nodes(self) -> int:
        """The number of nodes of a round if enough are there. The others are spares."""
        return self.target_nodes or self.max_nodes

    @property
    def unit(self) -> int:
        """The number of nodes by which the sizes of rounds differ."""
        return math.lcm(self.node_multiple, self.segment_size or 1)


class NodeSpec(Struct, frozen=True, kw_only=True, gc=False):
    """Options that may differ between nodes."""

    slots: int = 1
    role: str = ""  # of a service, its name
    node_rank: int | None = None
    topology: str = ""
    stop_grace_s: float = 30.0
    is_service: bool = False

    @property
    def part(self) -> Part:
        return Part(self.is_service, self.role)


class Failure(Struct, frozen=True, kw_only=True):
    """How one worker process failed."""

    rank: int
    local_rank: int = 0
    exit_code: int = 1
    signal: int = 0
    text: str = ""
    age_s: float = 0.0  # from the end of the process to the first report of it
    likely_secondary: bool = False
    kind: str = ""
    pid: int = 0  # for people
    ended_unix_ms: int = 0  # for people; by the clock of its node
    preceding: str = ""  # the lines of its stderr before the traceback, for the page
    at_start: bool = False  # the job has trained before, and this worker has not got that far


class Assignment(Struct, frozen=True, kw_only=True, gc=False):
    """The assignment that a node received for a round, as the node returns it."""

    group_rank: int
    group_size: int
    first_rank: int
    slots: int
    world_size: int
    role_first_rank: int
    role_world_size: int
    restart_count: int
    master_addr: str
    master_port: int
    master_offer_id: str
    host_seat: int = 0  # see Round


class WorkerGroupStatus(Struct, frozen=True, kw_only=True, gc=False):
    """The one round that a node's processes belong to, or belonged to."""

    round_uid: RoundUid
    round: int
    phase: WorkerGroupPhase
    alive: int = 0
    failures: tuple[Failure, ...] = ()
    master_unreachable: bool = False
    store_lost: bool = False
    assignment: Assignment | None = None
    hang: Hang | None = None  # None: no worker hangs, as far as the node knows


class Offer(Struct, frozen=True, kw_only=True, gc=False):
    """A node's promise that no process on it acts in `after` or an earlier round, and that this store is new."""

    offer_id: str
    after: RoundUid
    address: str
    port: int
    mover_port: int = 0  # 0: the node can be no partner


NO_PROMISE = StopPromise(0)


class Drain(Struct, frozen=True):
    """A node wants to leave after an agreed stop."""

    reason: str
    grace_s: float  # for the workers to save their state


class NodeReport(Struct, frozen=True, kw_only=True, gc=False):
    """The whole actual state of a node, as it sent it."""

    uid: NodeUid
    name: str
    job_spec: JobSpec
    spec: NodeSpec
    needs: tuple[Need, ...] = ()
    submission: str = ""
    exclusive: bool = False  # the user set the submission, or did not set the run id: see admit.kept_apart
    entry: str = ""  # digest of the script and its arguments; empty: unknown
    command: Command | None = None  # None: unknown
    release: str = ""  # empty: unknown
    rescue_wire: int = 0  # see Spec in rendezvous.proto
    in_process: bool = False  # the same
    host: str = ""  # the address that it connects from; empty: unknown
    token: str = ""  # the name of its token; empty: the daemon requires none
    user: int | None = None  # the uid of its connection; None: unknown, or it does not count
    is_admin: bool = False  # that is the daemon's user or root
    machine: str = ""  # the name of its host for a scheduler; empty: unknown
    resumed: bool = False  # a daemon served it before
    uptime_s: float = 0.0  # how long its launcher has been running
    lease_s: float = 0.0  # the last lease that it received; 0: none
    watermark: JobWatermark = JobWatermark()
    worker_group: WorkerGroupStatus | None = None
    offer: Offer | None = None
    leaving: str | None = None  # the reason
    drain: Drain | None = None
    promise: StopPromise = NO_PROMISE  # about the round of `worker_group`
    reached: Map[str, bool] | None = None  # replies to a PeerCheck, by offer id; None: it gives none
    work: Work | None = None  # None: it reports none
    health: Health | None = None  # None: it checks nothing
    description: Description = frozenset()  # empty: as before, or unknown
    paths: bytes = b""  # for other nodes, as the protocol has them; empty: as before, or unknown
    outcome_seen: str = ""  # uid of the ended job whose outcome it has read
    hosts_daemon: bool = False  # its launcher has started this daemon
    unfit: str = ""  # why no job with these options may begin on this daemon; a job that already exists may continue

    @property
    def is_alone(self) -> bool:
        """Whether its job has one node, whose workers may live without a daemon."""
        has_peers = self.job_spec.max_nodes > 1 or self.needs or self.spec.is_service
        return not has_peers and self.job_spec.on_daemon_loss is OnDaemonLoss.CONTINUE

    def started_at(self, now: float) -> float | None:
        """Return when the launcher was started, if this is its first report to any job."""
        return None if self.watermark.job_uid else now - self.uptime_s


class OfferState(enum.Enum):
    """Whether a node is ready for the next round. Derived from its last report, see counts.offer_state."""

    RUNNING = "running"  # a member of the running round; its processes may act
    BUSY = "busy"  # it has processes that must stop
    UNREADY = "unready"  # no process is alive, and it has no valid offer yet
    READY = "ready"  # it has a valid offer


class Departure(Struct, frozen=True, kw_only=True):
    """Why a node left for good or was removed."""

    by: str
    reason: str
    exit_code: int = 0
    removed: bool = False
    order: int = 0  # number of departures before it; the oldest are dropped first


class SitOut(enum.Enum):
    """Why a node gets no seat for a while."""

    UNREACHABLE = "unreachable"
    FAILING = "failing"
    SPAWN = "spawn"

    @staticmethod
    def after(fault: Fault) -> SitOut:
        return SitOut.SPAWN if fault.is_spawn or fault.kind is Kind.NO_START else SitOut.FAILING

    @property
    def text(self) -> str:
        """The reason, for people."""
        match self:
            case SitOut.UNREACHABLE:
                return "it could not reach its peers"
            case SitOut.FAILING:
                return "its workers were again the first to fail"
            case SitOut.SPAWN:
                return "its workers could not be started"


class Node(Struct, frozen=True, kw_only=True, gc=False):
    """One admitted launcher process."""

    uid: NodeUid
    name: str
    arrival: int  # number of nodes that this job admitted before it
    spec: NodeSpec
    worker_group: WorkerGroupStatus | None = None
    offer: Offer | None = None
    leaving: Departure | None = None
    drain: Departure | None = None  # how it leaves after an agreed stop
    promise: StopPromise = NO_PROMISE  # about the round of `worker_group`
    outcome_seen: bool = False
    # For warnings. Each node reports these again to a new leader, so they are not stored.
    submission: str = ""
    entry: str = ""
    command: Command | None = None
    host: str = ""
    machine: str = ""
    release: str = ""  # as in NodeReport; not stored
    rescue_wire: int = 0  # the same
    in_process: bool = False  # the same
    started_at: float | None = None  # the same
    hosts_daemon: bool = False  # not stored either: such a daemon stores nothing
    inherited: bool = False  # it is known only from the record of an earlier leader, and may have died long ago
    reached: Map[str, bool] | None = None  # as in NodeReport; not stored
    work: Work | None = None  # the same
    description: Description = frozenset()  # the same
    paths: bytes = b""  # the same
    health: Health | None = None  # only its domain is stored: a node without a new report has no offer either
    cooling_until_at: float | None = None  # the end of its pause
    sits_out: SitOut = SitOut.UNREACHABLE  # the reason for the pause
    unreachables: int = 0  # rounds in a row in which it could not reach the bootstrap store
    # derived by counts.update_node:
    offer_state: OfferState = OfferState.UNREADY
    member: bool = False  # it has a seat of the last round
    unfit: str = ""  # the health checks that keep it from a seat
    is_outside: bool = False  # it is ready, but its script differs from that of the job
    counted: Entry = NO_ENTRY  # in the job's census
    state_at: float = 0.0  # when it got this offer state
    due_at: float | None = None  # when it must have changed its offer state
    overdue: bool = False  # it did not change in time; no other node waits for it

    @property
    def alive(self) -> int:
        """The number of processes that the node last reported as alive."""
        return self.worker_group.alive if self.worker_group is not None else 0

    @property
    def usable(self) -> bool:
        """Whether the node can get a seat in the next round."""
        is_barred = self.overdue or self.unfit or self.is_outside
        return self.leaving is None and self.cooling_until_at is None and not is_barred

    @property
    def program(self) -> Program | None:
        """What is compared with the other nodes. None: nothing."""
        program = None if self.work is None else self.work.program
        return None if program is None or program.is_free else program

    @property
    def call(self) -> Call | None:
        """None: its arguments are unknown, or may differ from those of the others."""
        command = self.command
        return Call(self.spec.role, command.script, command.arguments) if command and command.arguments else None

    @property
    def key(self) -> Host:
        """The key of its record in the ledger."""
        return Host(self.name, self.machine)

    @property
    def is_stranded(self) -> bool:
        """Whether it has a saved step that it cannot hand over."""
        return self.work is not None and self.work.recap is not None and self.work.recap.is_stranded

    @property
    def late_seat(self) -> LateSeat | None:
        return None if self.work is None else self.work.late_seat

    @property
    def gets_ready(self) -> bool:
        """Whether it lacks workers, and can start them without a round."""
        return self.work is not None and self.work.late_seat is not None and not self.work.late_seat.is_ready

    @property
    def domain(self) -> str:
        """The name of the nodes that are well connected with it; empty: unknown."""
        return (self.health is not None and self.health.domain) or self.spec.topology


class Loss(Struct, frozen=True):
    """A node whose lease has expired."""

    node: Node
    why: str
    at: float


class Seat(Struct, frozen=True, kw_only=True, gc=False):
    """The assignment of one node in a round. It never changes."""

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


class CauseKind(enum.Enum):
    WORKER_FAILED = "worker failed"
    WORKER_HUNG = "worker hung"
    NODE_LOST = "node lost"
    NODE_LEFT = "node left"
    NODE_REMOVED = "node removed"
    GROWTH = "growth"
    OPERATOR = "operator"
    NETWORK = "network"
    STORE_LOST = "store lost"
    JOIN_TIMEOUT = "join timeout"
    SHORT_ROUNDS = "short rounds"
    DAEMON_RESTARTED = "daemon restarted"
    RESTART_REQUESTED = "restart requested"
    HARDWARE = "hardware"

    @property
    def is_failure(self) -> bool:
        """Whether workers are the reason. Only such a cause uses a restart."""
        return self in (CauseKind.WORKER_FAILED, CauseKind.WORKER_HUNG)


class Cause(Struct, frozen=True, kw_only=True):
    """One event that breaks a round or ends a job."""

    kind: CauseKind
    at: float  # when it happened, as far as the daemon knows
    text: str  # one line for people
    note: str = ""  # a consequence, for people
    uid: NodeUid = NodeUid("")
    name: str = ""
    failure: Failure | None = None
    try_note: str = ""  # what follows from a try of an outage, for people; empty: the round was no try
    refused_step: int | None = None  # the step whose gradients were not finite
    by_chaos: bool = False  # it has followed a fault of --chaos

    @property
    def line(self) -> str:
        """Return the text with its notes."""
        return "; ".join(filter(None, (self.text, self.note, self.try_note)))


class MembershipEnd(enum.Enum):
    """How the membership of a node in a round ended."""

    SUCCEEDED = "succeeded"
    FAILED = "failed"
    STOPPED = "stopped"
    LOST = "lost"
    LEFT = "left"
    OVERRUN = "overrun"  # it never reported an end, and the daemon gave it up


class HangCheck(Struct, frozen=True, kw_only=True):
    """The daemon's request to all nodes of a round to find out what their workers do."""

    number: int = 0  # 0: there was none in this round
    due_at: float | None = None  # when it ends without the missing replies; None: it has ended
    replies: Map[NodeUid, None] = Map()
    next_at: float | None = None  # when the next one begins, if workers may still hang
    is_second: bool = False  # the one before had too little evidence
    awaited: Map[int, Seen] = Map()  # by rank: what the one before has found


class PeerCheck(Struct, frozen=True, kw_only=True):
    """Which nodes of a broken round reach each other (see rules.peers)."""

    round_uid: RoundUid = NO_ROUND  # the last round that was considered
    members: tuple[NodeUid, ...] = ()  # they connect to each other; empty: no check is open
    due_at: float | None = None  # when it ends without the missing replies
    apart: Map[NodeUid, tuple[NodeUid, ...]] = Map()  # nodes that sit out until these others reach them
    library: str = ""  # whose path must work too; empty: none


class StopPlan(Struct, frozen=True, kw_only=True):
    """The agreed stop of a round (see rules.agreed_stop)."""

    cause: Cause  # why the round breaks when its workers have stopped
    grace_s: float
    until_at: float  # the end of the grace
    call: int = 0  # the call of should_stop() at which all workers stop; 0: not agreed yet


class Round(Struct, frozen=True, kw_only=True):
    """One formed world: its nodes with their ranks, and what is known of its end."""

    uid: RoundUid
    number: int
    seats: tuple[Seat, ...]  # of the nodes that train, by group rank
    services: tuple[Seat, ...] = ()  # their numbers continue those of `seats`, and are no ranks
    index: Map[NodeUid, int]  # the position of each member in `members`, which is the group rank of one that trains
    world_size: int
    restart_count: int
    sealed_at: float
    admitted: bool  # it has a node that was not in the round before
    given_up: Map[NodeUid, MembershipEnd] = Map()  # seats given up, for this round and the next
    ends: Map[NodeUid, MembershipEnd] = Map()
    causes: tuple[Cause, ...] = ()  # why it broke, the most likely cause first; bounded
    unreachable: frozenset[NodeUid] = frozenset()  # members that could not reach the bootstrap store
    broken_at: float | None = None
    final: bool = False  # the end of every member is known, and the cause is fixed
    done: int = 0  # nodes that train, and have succeeded before it broke
    stop: StopPlan | None = None  # while its workers stop between two steps
    notice: str = ""  # warnings for the users of all nodes, one on each line
    # The group rank, plus 1, of the node that hosts this daemon; 0: none. Not stored, because such a daemon stores
    # nothing.
    host_seat: int = 0
    scripts: tuple[str, ...] = ()  # not stored: nodes compare theirs when the round begins
    alike_roles: tuple[str, ...] = ()  # not stored: nodes keep their part
    ring: Ring = Ring()  # not stored: nodes check their paths when the round begins
    pairing: Pairing = Pairing()  # not stored: nodes keep their part, and the key is a secret
    hang_check: HangCheck = HangCheck()  # not stored: nodes report a hang again
    outlived: NodeUid = NodeUid("")  # the host of an earlier leader, if it has reported after the break. Not stored

    @property
    def master(self) -> Seat:
        return self.seats[0]

    @property
    def members(self) -> tuple[Seat, ...]:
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
        """Return how many nodes that train are in `ends` or in `given_up`."""
        return len(marks) - sum(seat.uid in marks for seat in self.services)

    @property
    def cause(self) -> Cause | None:
        """Why the round broke, as far as it is known. None while it runs."""
        return self.causes[0] if self.causes else None


class Ending(Struct, frozen=True, kw_only=True):
    """How a job ended."""

    outcome: Outcome
    at: float
    exit_code: int
    cause: Cause | None = None
    may_exit: bool = False
    timed: bool = True  # False: it ended under an earlier daemon, some time before `at`
    unix_s: float = 0.0  # for people; the engine sets it. 0: unknown
    silent_s: float = 0.0  # its nodes had been silent for this long at `at`. Not stored
    ran: tuple[Command, ...] = ()  # the commands that have succeeded; empty: unknown. Not stored
    # The name, the content and the folder of each of their scripts; empty: unknown. Not stored
    programs: frozenset[tuple[str, str, str]] = frozenset()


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


_NO_NODES = NodeCounts()


class Domains(Struct, frozen=True):
    """Counts of the nodes in each domain, if the job has segments. core.shape maintains them."""

    nodes: Map[str, tuple[int, int]] = Map()  # the usable ones, and those of them that are members or ready
    usable: int = 0  # the sums of these, without the rests that fill no segment
    able: int = 0


class Recovery(Struct, frozen=True, kw_only=True):
    """What the daemon has learned of a round that an earlier daemon sealed."""

    uid: RoundUid
    number: int
    size: int
    began_at: float
    last_at: float  # when the last of its members reported for the first time
    reports: Map[NodeUid, NodeReport] = Map()  # the latest report of each of its members


class GrowthBackoff(Struct, frozen=True, kw_only=True):
    """Limits on growth, and the count of short rounds."""

    required_s: float = 0.0  # a round must run this long before it is broken for growth
    short_rounds: int = 0  # in a row
    admitted_at: float | None = None  # when a round was last broken to let nodes in
    waited_s: float = 0.0  # how long the first of those nodes had waited


class UnreachableWait(Struct, frozen=True, kw_only=True):
    """Workers may be alive on an unreachable node. No round is sealed before they have ended."""

    name: str  # of the node; empty: unknown
    round_uid: RoundUid  # the round of the workers
    bound_s: float  # the workers have ended this long after the daemon last read from the node
    until_at: float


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
    trainings: tuple[str, ...] = ()  # where its rescues are; see rules.trainings
    lineage: str = ""  # of the first node that reported one
    users: tuple[int, ...] = ()  # the uids of its nodes on the daemon's host; see core.users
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
    outvoted: frozenset[Version] = frozenset()  # see rules.programs. Not stored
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


# What a row of rules.precedence returns: the job with what it has noted, and the round's new causes. None: they stay.
Examined: TypeAlias = tuple[Job, tuple[Cause, ...] | None]
