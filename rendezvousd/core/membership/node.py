"""What a node reports (`NodeReport`), and what the job keeps of it (`Node`)."""

from __future__ import annotations

import enum
from typing import NewType

from immutables import Map
from msgspec import Struct

from rendezvousd.common.model import (
    Hang,
    Health,
    JobWatermark,
    OnDaemonLoss,
    RoundUid,
    StopPromise,
    WorkerGroupPhase,
)
from rendezvousd.common.program import Program
from rendezvousd.common.services import Need, ServiceState
from rendezvousd.common.vitals import Description
from rendezvousd.core.durability import Derived, InRecord, OnNodes, Transient
from rendezvousd.core.membership.census import NO_ENTRY, CensusEntry, ScriptCall
from rendezvousd.core.membership.command import Command
from rendezvousd.core.membership.host import HostKey, SitOut
from rendezvousd.core.membership.job_spec import JobSpec
from rendezvousd.core.membership.lineup import Part
from rendezvousd.core.work import Work

NodeUid = NewType("NodeUid", str)


class NodeSpec(Struct, frozen=True, kw_only=True, gc=False):
    """The options of one launcher that may differ between the nodes of a job, such as its number of workers
    (`slots`)."""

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
    same_training: bool = False
    elastic_nodes: int = 0


class WorkerGroupStatus(Struct, frozen=True, kw_only=True, gc=False):
    """The state of a node's worker processes, and the one round that they belong or belonged to."""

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
    """A node's offer to take part in the next round. It promises that none of its processes acts in the round `after`
    or an earlier one, and has the address of a new bootstrap store."""

    offer_id: str
    after: RoundUid
    address: str
    port: int
    mover_port: int = 0  # 0: the node can be no partner


NO_PROMISE = StopPromise(0)


class Drain(Struct, frozen=True):
    """A node's request to leave its job, after all workers have stopped at the same step and saved their state."""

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
    ends_with_loss: bool = False  # the same
    expected_nodes: int = 0  # the same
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
        """Whether the node's job can have no other node or service, and its workers go on without a daemon."""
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


class KeepsWorkers(enum.Enum):
    """Whether a node keeps its workers on purpose after their round has broken, beyond its deadline."""

    NO = "no"
    AS_MEMBER = "as member"  # the next round waits only while the node has its seat
    ALWAYS = "always"  # it also waits for a node without a seat, if the workers are of the last round


class LastTask(enum.Enum):
    """Whether the workers of a node have a task to finish when their round breaks."""

    NONE = "none"
    UNDECIDED = "undecided"
    RUNS = "runs"


class Node(Struct, frozen=True, kw_only=True, gc=False):
    """One admitted launcher process. The invariants hold for each node in `Job.nodes`."""

    # These never change.
    uid: InRecord[NodeUid]  # its key in `Job.nodes`. It is not in `Job.gone`
    name: InRecord[str]
    arrival: InRecord[int]  # number of nodes that this job admitted before it; unique, and below `Job.arrivals`
    spec: InRecord[NodeSpec]

    # As in its last NodeReport. `description` and `paths` stay if that has none, and `started_at` is from its first.
    worker_group: InRecord[WorkerGroupStatus | None] = None  # the record has only live workers of old rounds
    offer: OnNodes[Offer | None] = None  # None also while its stream is broken
    promise: OnNodes[StopPromise] = NO_PROMISE  # about the round of `worker_group`; NO_PROMISE unless it is RUNNING
    outcome_seen: OnNodes[bool] = False  # only in a job that has ended
    submission: OnNodes[str] = ""
    entry: OnNodes[str] = ""
    command: OnNodes[Command | None] = None
    host: OnNodes[str] = ""
    machine: InRecord[str] = ""
    release: OnNodes[str] = ""
    rescue_wire: OnNodes[int] = 0
    in_process: OnNodes[bool] = False
    started_at: Transient[float | None] = None  # when its launcher was started; None: unknown
    hosts_daemon: OnNodes[bool] = False
    reached: OnNodes[Map[str, bool] | None] = None
    description: OnNodes[Description] = frozenset()
    paths: OnNodes[bytes] = b""
    health: InRecord[Health | None] = None  # the record has only its domain

    # Membership never reads `work`. core/on_report.py derives the fields below it, which change only with it.
    work: OnNodes[Work | None] = None
    keeps_workers: OnNodes[KeepsWorkers] = KeepsWorkers.NO
    last_task: OnNodes[LastTask] = LastTask.NONE
    keeps_state: OnNodes[bool] = False  # a worker waits with the state of the training, so the node keeps its seat
    keeps_rank: OnNodes[bool] = False  # it has data of its own ranks, so it takes no others if a newcomer can
    is_linked: OnNodes[bool] = False  # the members of its round reach it without the daemon
    gets_ready: OnNodes[bool] = False  # it starts replacements for its missing workers, while the others train
    has_got_ready: OnNodes[bool] = False  # those are ready now. Never together with `gets_ready`
    program: OnNodes[Program | None] = None  # to compare with other nodes; None: unknown, or it may differ
    service: OnNodes[ServiceState | None] = None

    # Each of these five bars it from the next round; see `usable`.
    leaving: InRecord[Departure | None] = None  # it goes for good. It is no `member`, and never READY
    cooling_until_at: InRecord[float | None] = None  # it sits out until then
    overdue: InRecord[bool] = False  # it was given up, usually at `due_at`. A new offer state clears this
    # The texts of its failed health checks, except those in `Job.distrusted`. Empty while it is RUNNING.
    unfit: Derived[str] = ""
    is_outside: Derived[bool] = False  # it is READY, and its script is one of `Job.outvoted`

    drain: InRecord[Departure | None] = None  # how it leaves after an agreed stop; until then it trains
    # It is known only from an earlier leader's record, and may be dead. Its first report clears this.
    inherited: Transient[bool] = False
    sits_out: InRecord[SitOut] = SitOut.UNREACHABLE  # why; it has a meaning only with `cooling_until_at`
    unreachables: InRecord[int] = 0  # rounds in a row in which it could not reach the bootstrap store

    # counts.update_node derives these, and `unfit` and `is_outside`.
    offer_state: Derived[OfferState] = OfferState.UNREADY
    # It has a seat of the last round that it has not given up, and is neither `unfit` nor `is_outside`.
    member: Derived[bool] = False
    counted: Derived[CensusEntry] = NO_ENTRY  # its part of `Job.census`
    state_at: Transient[float] = 0.0  # when it got this offer state
    # When it must have left its offer state. Unless the node is `overdue`: BUSY has one, UNREADY has one while the job
    # gathers, no other state has, and it is not before `Job.scan_at`.
    due_at: Derived[float | None] = None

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
    def call(self) -> ScriptCall | None:
        """The node's role, script and arguments, to compare with the other nodes. None: its arguments are unknown, or
        may differ."""
        command = self.command
        return ScriptCall(self.spec.role, command.script, command.arguments) if command and command.arguments else None

    @property
    def key(self) -> HostKey:
        """The key under which the fault ledger files the faults of this node's host."""
        return HostKey(self.name, self.machine)

    @property
    def domain(self) -> str:
        """The name of the node's group of well connected hosts: its NVLink domain, or else its topology label. Empty:
        unknown."""
        return (self.health is not None and self.health.domain) or self.spec.topology
