"""The values that the agent reads and writes: the daemon's desired state, and the node's own report.

Instants (`..._at`, `now`) are seconds of this machine's monotonic clock and are never sent. Durations end in `_s`.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import TypeAlias

from msgspec import Struct, field
from msgspec.structs import replace

from rendezvousd.common.checkpoints import NO_CHECKPOINTS, Checkpoints, RequestedSave, SaveProgress, Unsaved
from rendezvousd.common.decisions import Decisions
from rendezvousd.common.explanations import About
from rendezvousd.common.hosts import Hosts
from rendezvousd.common.model import (
    Hang,
    Health,
    JobWatermark,
    LateSeat,
    Outcome,
    Rescue,
    Rescued,
    RescuePlan,
    Resumed,
    StopPromise,
    WaitReason,
    WorkerGroupPhase,
)
from rendezvousd.common.partners import Partners
from rendezvousd.common.paths import Paths
from rendezvousd.common.pauses import NO_PAUSES, Pauses
from rendezvousd.common.program import Program
from rendezvousd.common.services import ServiceHosts, ServiceState
from rendezvousd.common.verdicts import Recap, Resume, RoundVerdict
from rendezvousd.common.vitals import Alert, Description, ReplicaSum, Vitals

# ------------------------------------------------------------------------------------------------ daemon to node


# Kinds of a Cause, by their names in the protocol.
NODE_LOST = "NODE_LOST"
DEPARTURES = ("NODE_LEFT", "NODE_REMOVED")
WORKER_FAILED = "WORKER_FAILED"
WORKER_HUNG = "WORKER_HUNG"
RESTART_REQUESTED = "RESTART_REQUESTED"
CHOSEN = ("GROWTH", "OPERATOR")  # a healthy round was broken to change its size

# An offer id ends with this if no store is served at its port, which is then only free. Daemons pass ids on unchanged.
UNSERVED = "-unserved"
KILL_S = 30.0  # Slurm and Kubernetes send SIGKILL this long after SIGTERM


class Assignment(Struct, frozen=True, kw_only=True):
    """This node's seat in a round: its ranks, the round's size and restart count, and the address of its bootstrap
    store."""

    round: int
    round_uid: str
    group_rank: int
    group_size: int
    first_rank: int
    slots: int
    world_size: int
    role_first_rank: int
    role_world_size: int
    restart_count: int
    max_restarts: int
    master_addr: str
    master_port: int
    master_offer_id: str
    store_generation: str = ""
    notice: str = ""  # warnings about the nodes of this round, one per line
    host_seat: int = 0  # of the node that hosts the daemon, for the next daemon
    service: str = ""  # that this node runs, with `role_first_rank` as its index; empty: it trains
    services: tuple[ServiceHosts, ...] = ()
    scripts: tuple[str, ...] = ()  # the contents that the scripts of the members had; empty: unknown
    alike_roles: tuple[str, ...] = ()  # whose members all have the same command
    same_training: bool = False  # the workers of all members get the hooks for unchanged trainers
    elastic_nodes: int = 0  # with `same_training`: the greatest size of the job; 0: its size is fixed

    @property
    def has_peers(self) -> bool:
        return self.group_size > 1 or bool(self.services)

    def who(self, local_rank: int) -> str:
        """Return the name of a worker for console lines: "rank 12", or "service NAME" if this node runs a service."""
        return f"service {self.service}" if self.service else f"rank {self.first_rank + local_rank}"

    @property
    def is_seat(self) -> bool:
        """Return whether this is a seat in a real round. False: it only describes workers that `--late-seats` starts
        without a round."""
        return self.world_size > 0

    @property
    def store_served(self) -> bool:
        """Return whether the bootstrap store is open before the workers start. If not, rank 0 opens it."""
        return not self.master_offer_id.endswith(UNSERVED)


class Failure(Struct, frozen=True, kw_only=True):
    """How one worker process failed. `signal` is 0 if no signal ended it."""

    rank: int
    local_rank: int
    exit_code: int
    signal: int
    text: str
    ended_at: float
    victim: bool = False  # it probably failed because another worker did
    kind: str = ""  # one of the kinds in rendezvousd.common.model, or empty
    pid: int = 0  # on its node; 0: unknown
    ended_unix_s: float = 0.0  # by the clock of its node; 0: unknown
    preceding: str = ""  # the lines of its stderr before the traceback
    at_start: bool = False  # see rdzv.node.agent.failures.starts


class Cause(Struct, frozen=True, kw_only=True):
    """Why a round broke or a job failed, according to the daemon."""

    kind: str  # as named in the protocol; empty: this node itself found the cause
    node_uid: str = ""
    node_name: str = ""
    failure: Failure | None = None
    text: str = ""
    final: bool = True


class Startup(Struct, frozen=True, kw_only=True):
    """How many seconds each phase of the last start of this node's workers has taken. It is only shown to people."""

    round: int  # 0: it has had none
    phases: Mapping[str, float]  # seconds of those that are known, by their names in the protocol
    learning: str
    not_preloaded: tuple[tuple[str, str, float, bool], ...]  # package, reason, seconds, is only untested
    resumed: Resumed = Resumed()
    compiled_s: float = 0.0  # a part of the first step
    has_compile_cache: bool = False


class Waiting(Struct, frozen=True, kw_only=True):
    """The status of a node without a seat, with the daemon's reason."""

    reason: WaitReason
    left_s: float = 0.0  # until the daemon decides in any case; 0: no limit


class Ended(Struct, frozen=True, kw_only=True):
    """The status of a node whose job is over, with the outcome and the exit code for all nodes."""

    outcome: Outcome
    exit_code: int
    cause: Cause | None = None
    may_exit: bool = False


class Removed(Struct, frozen=True, kw_only=True):
    """The status of a node that an operator or the daemon has taken out of a job which goes on."""

    by: str
    reason: str
    exit_code: int


Status: TypeAlias = Assignment | Waiting | Ended | Removed


class AgreedStop(Struct, frozen=True, kw_only=True):
    """The daemon's request that all workers of the active round stop at the same call of should_stop()."""

    call: int  # the call of should_stop() at which all stop; 0: not agreed yet
    reason: str = ""


class JobWork(Struct, frozen=True, kw_only=True):
    """The part of a desired state beyond the protocol of rounds: the job's progress, rescue, alerts, hosts and verdict,
    as the daemon has merged them from all nodes."""

    asks: bool = False  # whether the workers can leave the active round
    state_is_held: bool = False  # a worker waits for the next round with the whole state
    reached: tuple[int, int] | None = None  # the last round that has made steps, and its last step
    went_back: str = ""  # to print
    sizes: str = ""  # for the last line
    rescue: RescuePlan | None = None  # the last one
    can_rescue: bool = False  # the daemon will name a writer
    lacks_nodes: bool = False  # too few stay for a round that could resume
    pauses: Pauses = NO_PAUSES
    trainings: tuple[str, ...] = ()  # where the job's rescues are
    ended_round: int = 0  # as in Rescuing
    late_round: int = 0  # as in Returned
    compares_scripts: bool = False  # members must read theirs again
    link: Paths | None = None  # see rdzv.node.agent.membership.signs
    alerts: tuple[Alert, ...] = ()  # to print
    has_finished_node: bool = False  # in the active round
    getting_ready: str = ""  # to print
    awaited_services: str = ""  # no worker that trains starts until it is empty
    verdict: RoundVerdict = RoundVerdict()
    checkpoints: Checkpoints = NO_CHECKPOINTS
    awaits_save: str = ""  # to print
    requested_save: RequestedSave | None = None  # the last one
    save_moves: bool = False  # of a member of the last round, so a stop keeps the workers
    hosts: Hosts = Hosts()
    decisions: Decisions = Decisions()
    store_kept_s: float = 0.0  # see rdzv.node.agent.membership.kept_store; it may be infinite


class DesiredState(Struct, frozen=True, kw_only=True):
    """The daemon's whole desired state of one node. `active_round_uid` names the only round whose workers may run."""

    term: str
    revision: int
    job_uid: str
    active_round_uid: str
    watermark: JobWatermark
    status: Status
    lease_s: float
    # when the heartbeat was sent that this answers, by CLOCK_BOOTTIME; only with --on-daemon-loss=stop
    sent_at: float | None = None
    daemon_id: str = ""
    cause: Cause | None = None
    explain: str = ""
    about: About = About.OTHER  # what `explain` is about
    cause_at: int = 0  # where `explain` begins to repeat `cause`; 0: nowhere
    write_trouble: str = ""  # why the daemon cannot store a change of the job
    run_id: str = ""  # of a hosted daemon's only job, or the command's own one; empty: as in the options
    hosted_by: str = ""  # the node of that launcher
    successors: tuple[str, ...] = ()  # if the daemon moves: see connection/candidacy.py
    hang_check: int = 0  # workers may hang: reply with a Hang that has this number; 0: no check
    agreed_stop: AgreedStop | None = None
    checkers: tuple[str, ...] = ()  # uids of the nodes that must connect to `peers`
    peers: tuple[Offer, ...] = ()
    peer_library: str = ""  # whose path to `peers` must work too; empty: none
    peer_paths: Mapping[str, Paths] = field(default_factory=dict)  # by offer id
    partners: Partners | None = None  # of the active round
    neighbours: tuple[Paths, ...] = ()  # members of the active round that this node checks, and that check it
    drain: tuple[str, float] | None = None  # an operator drains this node: the reason, and the grace in seconds
    work: JobWork = JobWork()


# ------------------------------------------------------------------------------------------------ node to daemon


class LoopPhase(enum.Enum):
    """Where a worker is with respect to its loop over `rdzv.rounds()`. The values are those of its messages."""

    STARTS = "starts"  # it has not reached the loop
    IN = "in"  # it takes part in its round
    OUT = "out"  # it waits for the next round
    DONE = "done"  # it has left the loop with all others
    LEFT = "left"  # it has left the loop before the others


class WatchReason(enum.Enum):
    """Why the launcher must check which workers are busy, and would lose work in a stop."""

    ANSWER = "the daemon asks"
    END_PHASES = "they are about to be stopped, so no further phase may begin"
    LEAVE = "they must leave their round"


class MemberInfo(Struct, frozen=True, kw_only=True):
    """What a node runs and can do. The daemon forms rounds by it, and chooses the node that reports the job's
    events."""

    program: Program | None = None
    has_link: bool = False  # it can ask the round's first node while no daemon answers
    follows_trainers: bool = False  # it can take part in a round with `Assignment.same_training`
    service: ServiceState | None = None
    late_seat: LateSeat | None = None
    started_nodes: int = 0
    duties: int = 0


class AtStake(Struct, frozen=True, kw_only=True):
    """What a node's workers would lose if they were stopped now, and which steps they have reached or lost."""

    answers: bool = False  # the daemon has asked, and `busy` and `saves` are the reply
    busy: str = ""
    saves: bool = False  # an agreed stop would keep their work
    unsaved: Unsaved | None = None
    save_progress: SaveProgress = SaveProgress()
    is_saving: bool = False  # a save moves, and may need the workers of other nodes
    holds_state: bool = False
    reached: tuple[int, int] | None = None  # round and step
    went_back: tuple[int, int] | None = None  # from which step, and to which


class Rescuing(Struct, frozen=True, kw_only=True):
    """What a node reports under `--rescue`: the step that it holds or has saved, and which job it continues."""

    rescue: Rescue = Rescue()
    rescued: Rescued = Rescued()
    not_resumed: str = ""
    has_shards: bool = False
    world_sizes: tuple[int, int, bool] | None = None  # the fields of WorldSizes
    ended_round: int = 0  # the last one whose last step was the end of a training
    lineage: str = ""
    continues: bool = False
    rescue_from: str = ""
    snapshot_nodes: int = 0


class Returned(Struct, frozen=True, kw_only=True):
    """The job's state that a node returns to a daemon without memory. A field is empty if the daemon already has it."""

    memo: bytes = b""
    decisions: Decisions = Decisions()
    pauses: Pauses = NO_PAUSES
    checkpoints: Checkpoints = NO_CHECKPOINTS
    trainings: tuple[str, ...] = ()
    late_round: int = 0  # always sent


class Work(Struct, frozen=True, kw_only=True):
    """All that a node reports beside the protocol of rounds. The message `Work` has the same fields, without groups."""

    member: MemberInfo = MemberInfo()
    at_stake: AtStake = AtStake()
    rescuing: Rescuing = Rescuing()
    returned: Returned = Returned()
    # For diagnosis.
    alerts: tuple[Alert, ...] = ()
    vitals: Vitals = Vitals()
    # For the policy for failures.
    recap: Recap | None = None
    begun_round: int = 0


class WorkerGroup(Struct, frozen=True, kw_only=True):
    """The workers of this node in one round. A node has one worker group at a time, and keeps the last one."""

    assignment: Assignment
    phase: WorkerGroupPhase = WorkerGroupPhase.STARTING
    spawned: bool = False  # processes were ordered
    held_since: float | None = None  # only a service that is not ready keeps them from that
    service: ServiceState = ServiceState()  # what the launcher has seen of this node's own
    terminated: bool = False  # no process is left, descendants included, and none will be started
    ended: frozenset[int] = frozenset()  # local ranks whose process has ended
    finished: bool = False  # a worker has succeeded
    started_at: float | None = None  # when all workers were running
    stop_at: float | None = None  # when the stop was ordered
    lease_expired: bool = False  # stopped because no daemon renewed the lease
    failures: tuple[Failure, ...] = ()  # earliest first
    master_unreachable: bool = False
    store_lost: bool = False
    has_other_script: bool = False  # than the daemon knew when it sealed the round
    hang: Hang | None = None
    stop_prepared: bool = False  # the daemon wants an agreed stop, and the workers were asked for a promise
    promise: StopPromise | None = None
    stop_call: int = 0  # the agreed call, which the workers know; 0: none
    stopped: bool = False  # a worker has ended because of it
    hold_at: float | None = None  # by the plan of the stop; infinite: not yet; None: there is no plan
    stop_checked: bool = False  # CheckStop was ordered
    stop_missed: bool = False  # its answer
    has_sigterm: bool | None = None  # they have got it for their own handlers, in a long step; None: they need not
    step: int | None = None  # the last one that its workers had reported when one ended; None: none
    after_step: int | None = None  # that the job had reached before this round; None: unknown
    went_back: tuple[int, int] | None = None  # as in AtStake
    world_sizes: tuple[int, int, bool] | None = None  # as in Rescuing
    watched: WatchReason | None = None  # what `busy` and `saves` were seen for; None: they are not known
    busy: tuple[str, ...] = ()  # what each busy worker does
    saves: bool = False  # as in AtStake
    vitals: Vitals = Vitals()
    sums: tuple[ReplicaSum, ...] = ()  # the last one of each worker
    verdict: RoundVerdict = RoundVerdict()  # about the round before
    is_stranded: bool = False  # as in Recap
    late_error: int = 0  # the same
    resize_cost_s: int = 0  # the same
    counted_step: int = 0  # the same
    counts_from_round: bool = False  # the same
    blames_slots: bool = False  # the same
    has_begun: bool = False  # a worker has come to its steps; known only if the job has made some before

    @property
    def failed_at_start(self) -> bool:
        return any(failure.at_start for failure in self.failures)

    @property
    def is_probe(self) -> bool:
        """Return whether this round only tests whether the job's rescue causes its failures: the workers start without
        the rescue, and end at their first update."""
        return self.verdict.resume is Resume.PROBE

    @property
    def round_uid(self) -> str:
        return self.assignment.round_uid

    @property
    def alive(self) -> int:
        """Return how many processes are alive, as far as known. It is at least 1 until the last descendant has
        ended."""
        if not self.spawned or self.terminated:
            return 0
        return max(1, self.assignment.slots - len(self.ended))

    @property
    def cannot_continue(self) -> bool:
        """Return whether this node knows without the daemon that its round is over: a worker has failed, the group was
        stopped, its lease has expired, its store is lost, or its script has changed."""
        return (
            self.phase in (WorkerGroupPhase.FAILED, WorkerGroupPhase.STOPPED, WorkerGroupPhase.LEASE_EXPIRED)
            or self.lease_expired
            or self.store_lost
            or self.has_other_script
        )

    def failure(self, local_rank: int, text: str, at: float, kind: str, *, victim: bool = False) -> Failure:
        """Return a `Failure` with exit code 1 for a worker whose process has not exited, such as one that could not be
        started or has reported an error."""
        rank = self.assignment.first_rank + local_rank
        return Failure(
            rank=rank, local_rank=local_rank, exit_code=1, signal=0, text=text, ended_at=at, kind=kind, victim=victim
        )

    def moved(self, phases: Mapping[WorkerGroupPhase, WorkerGroupPhase]) -> WorkerGroup:
        """Return the group in the phase `phases[self.phase]`. If its present phase is no key of `phases`, it stays."""
        return replace(self, phase=phases.get(self.phase, self.phase))


class Offer(Struct, frozen=True, kw_only=True):
    """A free node's bid for a seat: a fresh bootstrap store, and in `after` the last round that the node knows to be
    over. Without a `port`, the store is still being opened."""

    offer_id: str
    after: str
    port: int | None = None
    address: str = ""  # where the store listens; empty: on all addresses of this host
    mover_port: int = 0  # 0: the node can be no partner
    # The daemon that received this offer may have assigned it and then died. The offer is held back until it is known
    # which daemon answers: a new one without that knowledge would assign the same store again.
    unconfirmed: bool = False


class NodeReport(Struct, frozen=True, kw_only=True):
    """The whole actual state of a node, without the constant parts. It is sent to the daemon."""

    resumed: bool = False
    lease_s: float = 0.0
    observed_term: str = ""
    observed_revision: int = 0
    watermark: JobWatermark = field(default_factory=JobWatermark)
    worker_group: WorkerGroup | None = None
    offer: Offer | None = None  # only with a port
    leaving: str | None = None  # the reason
    outcome_seen: str = ""
    health: Health | None = None  # None: the node checks nothing
    reached: Mapping[str, bool] = field(default_factory=dict)  # whether it reaches the store of a peer, by offer id
    drain: tuple[str, float] | None = None  # it leaves after an agreed stop: the reason, and the grace in seconds
    work: Work | None = None  # None: this node cannot look at its workers
    description: Description = frozenset()  # empty: unknown
    paths: Paths | None = None  # None: it answers no checks


def later(one: int | None, other: int | None) -> int | None:
    """Return the greater of two steps, of which each may be unknown. None: both are."""
    return max((step for step in (one, other) if step is not None), default=None)
