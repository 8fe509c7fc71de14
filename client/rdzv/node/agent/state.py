"""The state of one launcher, which `agent.step` changes."""

from __future__ import annotations

import zlib
from collections.abc import Mapping

from msgspec import Struct, field
from msgspec.structs import replace

from rdzv.node.agent.facts import DrainRequested, LeaveRequested, SavesSeen, Surveyed
from rdzv.node.agent.gate_state import Gate, unreaped
from rdzv.node.agent.hardware import GPU
from rdzv.node.agent.learned_imports import LearnedImports
from rdzv.node.agent.lease import WorkerLease
from rdzv.node.agent.model import DesiredState, Ended, LoopPhase, NodeReport, Offer, Removed, Watch, Work, WorkerGroup
from rdzv.node.agent.no_progress import Steps
from rdzv.node.agent.orders import Stop
from rdzv.node.agent.rescue_state import RoundRescue, Trials
from rdzv.node.agent.set_up_state import SetUp
from rdzv.node.agent.signs_state import Signs
from rdzv.node.agent.starts import Starts
from rdzv.node.agent.taken_files import TakenFiles
from rendezvousd.common.checkpoints import NO_CHECKPOINTS, Checkpoints
from rendezvousd.common.decisions import Decisions
from rendezvousd.common.hosts import REPORTS_END, RUNS_COMMAND, WRITES_FILE, Hosts
from rendezvousd.common.model import Health, JobWatermark, LateSeat, WorkerGroupPhase
from rendezvousd.common.pauses import NO_PAUSES, Pauses
from rendezvousd.common.program import Program
from rendezvousd.common.services import ServiceState
from rendezvousd.common.verdicts import Recap, Verdict
from rendezvousd.common.vitals import Alert


class Config(Struct, frozen=True, kw_only=True):
    """The constant settings of a node."""

    node_uid: str
    endpoints: str  # to print
    node_name: str = ""
    machine: str = ""
    role: str = ""
    program: Program | None = None  # as at its start; None: no other node's is compared with it
    has_link: bool = False  # see rdzv.node.agent.signs
    on_event: str = ""
    bad_hosts_file: str = ""
    listing: str = ""  # why that file lists this machine; empty: it does not
    run_id: str = ""  # empty: a daemon that serves only one job knows it
    daemon_moves: bool = False  # another node takes over if the hosting node is lost
    host_hint: str = ""  # who hosts the daemon, if none answers; to print
    serves_stores: bool = True  # False: an offer is only a free port
    stop_grace_s: float = 30.0
    join_timeout_s: float = 600.0  # give up after this long without a daemon and without workers
    has_worker_lease: bool = False  # workers end with their lease (--on-daemon-loss=stop)
    # leave after this long without the daemon, even if workers run; None: never
    daemon_loss_timeout_s: float | None = None
    spare_timeout_s: float | None = None  # a spare leaves after this time; None: never
    exit_barrier_timeout_s: float | None = None  # a node that has succeeded leaves after this time; None: never
    no_progress_restarts: int = 0  # rounds in a row without a greater step, until the job fails; 0: no limit
    outage_timeout_s: float | None = None  # None: auto
    drain_signals: frozenset[int] = frozenset()
    drain_grace_s: float = 300.0
    in_process: bool = False  # workers may survive a round (--recovery=inprocess)
    late_seats: bool = False  # see rdzv.node.agent.late_seats
    nproc_per_node: int = 1
    max_restarts: int = 0
    min_nodes: int = 1
    max_nodes: int = 1
    leave_round_s: float = 10.0  # how long they may take to leave it
    waits_for_first_failure: bool = False  # see rdzv.node.agent.first_failure
    reads_hardware: bool = False  # see rdzv.node.agent.gate
    has_health_command: bool = False
    enforced_checks: frozenset[str] = frozenset()  # the others only warn
    check_limit_s: float = 0.0  # the longest time until a check has a result
    reports_domain: bool = False  # the user has given the node no label
    never_replaced: bool = False  # the only worker has joined by itself, so the node leaves the job with it
    watches_work: bool = False  # the launcher gives the facts of rdzv.node.agent.work
    started_nodes: int = 0  # launchers that the scheduler has started with this one; 0: unknown
    snapshot_nodes: int = 0  # the only number that can load the snapshot of an earlier job; 0: any
    on_step_loss: str = "warn"  # "fail": the job ends
    service: str = ""  # that this node runs; empty: it trains
    has_services: bool = False  # it runs or needs one
    has_ready_check: bool = False  # its service is a server, which must not end
    start_timeout_s: float | None = None
    compile_cache: str = ""
    rescue: bool = False
    rescue_from: str = ""  # a path
    rescue_from_bucket: str = ""
    lineage: str = ""  # see Work in rendezvous.proto
    continues: bool = False  # the same
    earlier_trainings: tuple[str, ...] = ()  # of its lineage. A round may form after the first report, which has them


class Away(Struct, frozen=True, kw_only=True):
    """No daemon answers."""

    since: float
    text: str  # the last error
    reported: bool = False  # the console has a line about it


class StoreTrouble(Struct, frozen=True, kw_only=True):
    since: float
    retry_at: float
    text: str


class HeldStop(Struct, frozen=True, kw_only=True):
    """A stop that waits for workers to leave their round."""

    order: Stop
    due_at: float  # then it waits no longer
    kill_at: float  # the end of its grace
    is_overdue: bool = False  # it waits for a busy worker
    is_final: bool = False  # it waits for no busy worker


class Agent(Struct, frozen=True, kw_only=True):
    """The whole state of a node. It is immutable: each fact returns a new one."""

    config: Config
    away: Away | None
    idle_at: float  # when its last process ended, or when the launcher started
    desired_state: DesiredState | None = None
    unstored: Away | None = None  # the daemon answers, but cannot store a change
    watermark: JobWatermark = field(default_factory=JobWatermark)
    earlier_term: bool = False  # the node has followed a daemon of an earlier term
    cause_printed: tuple[str, str] = ("", "")  # the round, and the cause of its end that was printed last
    spare_since: float | None = None  # None: not a spare
    stands_by: bool = False  # it has been a spare since its last seat. This lasts between the rounds of the others
    warned: frozenset[str] = frozenset()  # warnings that came with the last round, not repeated for the next one
    worker_group: WorkerGroup | None = None
    # of `worker_group`, until it has terminated; only with --on-daemon-loss=stop
    worker_lease: WorkerLease | None = None
    loops: Mapping[int, LoopPhase] = field(default_factory=dict)  # of the workers that may survive, by local rank
    holders: frozenset[int] = frozenset()  # those of them that have left their last round with the whole state
    held_stop: HeldStop | None = None
    set_up: SetUp = SetUp()
    rescue: RoundRescue = RoundRescue()  # of `worker_group`
    trials: Trials = Trials()
    verdict: Verdict = Verdict()  # the newest one of the job
    decisions: Decisions = Decisions()
    starts: Starts = Starts()
    mixed_jobs: str = ""  # the last warning that nodes of different jobs may have shared a round
    rescue_from: str = ""  # see Work in rendezvous.proto
    trainings: tuple[str, ...] = ()  # of the job; see rdzv.node.agent.trainings
    pauses: Pauses = NO_PAUSES  # of the job
    checkpoints: Checkpoints = NO_CHECKPOINTS  # the same
    saves: SavesSeen = SavesSeen()  # of the round that it names. It changes too often for `worker_group`
    trained_round: int = 0  # the last one in which a worker of this node has made a step
    ended_by: str = ""  # what has broken that round, for people
    awaits_save_printed: str = ""
    signs: Signs = Signs()
    program: Program | None = None
    late_round: int = 0  # of the job; as in Work
    phases_since: float | None = None  # since when the stop waits for the end of phases
    reached_step: tuple[int, int] | None = None  # as `reached` in Work
    ended_round: int = 0  # as in Work
    went_back_printed: str = ""
    alerts: tuple[Alert, ...] = ()  # its own, until the daemon has them
    alerts_printed: tuple[Alert, ...] = ()
    survey: Surveyed = Surveyed(frozenset(), None)
    victims_since: float | None = None  # since when the stop waits for the first failure
    skips_grace: bool = False  # in all further stops
    signalled_at: float | None = None  # of the last signal
    got_sigterm: bool = False
    reached: Mapping[str, bool] = field(default_factory=dict)  # as in NodeReport
    reaching: frozenset[str] = frozenset()  # offer ids with an open attempt
    hang_checked: tuple[str, int] = ("", 0)  # the round and number of the last check for which evidence was ordered
    steps: Steps = field(default_factory=Steps)  # of the rounds before `worker_group`
    offer: Offer | None = None  # open, or being opened
    hosted: str = ""  # the offer whose store serves the current round; empty: none
    offers_made: int = 0  # a counter for offer ids
    trouble: StoreTrouble | None = None
    gate: Gate = field(default_factory=Gate)
    instant_failures: int = 0  # rounds in a row whose workers failed within AT_ONCE_S on this node
    learned_imports: LearnedImports = field(default_factory=LearnedImports)
    taken_files: TakenFiles = TakenFiles()
    learns_since: float | None = None  # None: the zygote is not learning
    warms_up: bool = False  # a running round must not be broken for this node yet
    pause_until: float = 0.0  # no offer is made before
    leaving: LeaveRequested | None = None
    drain: DrainRequested | None = None
    drain_until: float = 0.0
    final_status: Ended | Removed | None = None
    final_status_at: float = 0.0
    refused: str = ""
    exited: bool = False

    @property
    def leaving_for_good(self) -> bool:
        """Return whether this launcher only has to clean up and exit."""
        return self.leaving is not None or self.final_status is not None or bool(self.refused)

    @property
    def no_processes(self) -> bool:
        """Return whether no process of this node acts in any round."""
        return self.worker_group is None or self.worker_group.terminated

    @property
    def succeeded(self) -> bool:
        """Return whether all workers of this node succeeded, and their round is still the active one. A service has
        no success of its own."""
        return (
            self.is_current
            and not self.config.service
            and self.worker_group is not None
            and self.worker_group.phase is WorkerGroupPhase.SUCCEEDED
            and not self.worker_group.store_lost
        )

    @property
    def is_current(self) -> bool:
        """Return whether the worker group belongs to the active round."""
        return (
            self.worker_group is not None
            and self.desired_state is not None
            and self.desired_state.active_round_uid == self.worker_group.round_uid
        )

    @property
    def break_kind(self) -> str:
        """Return the kind of the cause for which the daemon has ended the round of the worker group. Empty: it has not,
        or a later round has ended too."""
        desired_state, worker_group = self.desired_state, self.worker_group
        if desired_state is None or worker_group is None or desired_state.cause is None or self.is_current:
            return ""
        return desired_state.cause.kind if desired_state.watermark.round_uid == worker_group.round_uid else ""

    @property
    def is_saving(self) -> bool:
        """Return whether a worker of this node is in the middle of a save that moves."""
        group = self.worker_group
        return (
            group is not None
            and not group.terminated
            and self.saves.round_uid == group.round_uid
            and self.saves.is_saving
        )

    @property
    def trains_plainly(self) -> bool:
        """Return whether the workers train, and only the script's own checkpoints keep their state."""
        return (
            self.worker_group is not None
            and self.saves.round_uid == self.worker_group.round_uid
            and self.saves.is_plain
        )

    @property
    def holds_state(self) -> bool:
        """Return whether a worker waits for the next round with the whole state."""
        return any(self.loops.get(rank) is LoopPhase.OUT for rank in self.holders)

    @property
    def lacks_workers(self) -> bool:
        """Return whether a round would have to wait for a worker of this node."""
        return sum(it is LoopPhase.OUT for it in self.loops.values()) < self.config.nproc_per_node

    @property
    def has_finished_peer(self) -> bool:
        """Return whether a worker of this node's round has succeeded, here or with its whole node."""
        group, desired = self.worker_group, self.desired_state
        is_here = group is not None and group.finished and not group.stopped
        return is_here or (desired is not None and desired.work.has_finished_node)

    @property
    def hosts(self) -> Hosts:
        return Hosts() if self.desired_state is None else self.desired_state.work.hosts

    @property
    def has_checks(self) -> bool:
        return self.config.reads_hardware or self.config.has_health_command

    @property
    def is_checking(self) -> bool:
        """Return whether the node wants a seat, and its health since its last round is not known yet."""
        return self.has_checks and not self.gate.is_seated and not self.gate.is_known

    @property
    def lease_s(self) -> float:
        """Return the lease that the daemon has set; 0 before its first reply."""
        return self.desired_state.lease_s if self.desired_state is not None else 0.0


def report(agent: Agent) -> NodeReport:
    """Return the node's whole state for the daemon."""
    desired_state, offer = agent.desired_state, agent.offer
    ended = isinstance(agent.final_status, Ended)
    if agent.is_checking:
        offer = None
    return NodeReport(
        resumed=agent.earlier_term or (desired_state is not None and agent.away is not None),
        lease_s=agent.lease_s,
        observed_term=desired_state.term if desired_state is not None else "",
        observed_revision=desired_state.revision if desired_state is not None else 0,
        watermark=agent.watermark,
        reached=agent.reached,
        worker_group=agent.worker_group,
        offer=offer if offer is not None and offer.port is not None and not offer.unconfirmed else None,
        leaving=agent.leaving.reason if agent.leaving is not None else None,
        health=_health(agent) if agent.has_checks or agent.gate.unreaped or agent.config.listing else None,
        outcome_seen=desired_state.job_uid if ended and desired_state is not None else "",
        drain=None if agent.drain is None else (agent.drain.reason, agent.drain.grace_s),
        description=agent.survey.description,
        paths=agent.survey.paths,
        work=_work(agent) if agent.config.watches_work else None,
    )


def _work(agent: Agent) -> Work:
    group, desired, config = agent.worker_group, agent.desired_state, agent.config
    # The next daemon may have no memory, and may form a round as soon as it has this report.
    stored = desired.work.trainings if desired is not None and agent.away is None else ()
    trainings = tuple(it for it in agent.trainings if it not in stored)
    duties = RUNS_COMMAND * bool(config.on_event) + WRITES_FILE * bool(config.bad_hosts_file)
    if agent.leaving is not None and agent.hosts.notifier_uid == config.node_uid and not agent.hosts.has_others:
        duties |= REPORTS_END
    of_job = Work(
        duties=duties, trainings=trainings, lineage=config.lineage, continues=config.continues, alerts=agent.alerts
    )
    of_job = replace(of_job, program=agent.program, late_round=agent.late_round, has_link=config.has_link)
    if config.service:
        seen = ServiceState() if group is None else replace(group.service, round=group.assignment.round)
        of_job = replace(of_job, service=replace(seen, has_check=config.has_ready_check))
    if agent.away is not None or desired is None or desired.work.verdict.round < agent.verdict.round:
        of_job = replace(of_job, memo=agent.verdict.memo)
    if agent.away is not None or desired is None or desired.work.decisions.number < agent.decisions.number:
        of_job = replace(of_job, decisions=agent.decisions)
    if agent.away is not None or desired is None or desired.work.pauses != agent.pauses:
        of_job = replace(of_job, pauses=agent.pauses)
    if agent.away is not None or desired is None or desired.work.checkpoints != agent.checkpoints:
        of_job = replace(of_job, checkpoints=agent.checkpoints)
    if config.late_seats and agent.no_processes and not agent.is_current:
        of_job = replace(of_job, late_seat=_late_seat(agent))
    if group is None:
        return replace(of_job, started_nodes=config.started_nodes, snapshot_nodes=config.snapshot_nodes)
    answers, waits = group.watched is Watch.ANSWER, agent.held_stop is not None and agent.held_stop.is_overdue
    # A worker that has left its loop cannot go on in another round, and would begin its training again.
    busy = group.busy or ("a worker has left its loop",) * (LoopPhase.DONE in agent.loops.values())
    return replace(
        of_job,
        answers=answers,
        busy=agent.rescue.busy or (busy[0] if busy and (answers or waits) else ""),
        saves=group.saves,
        unsaved=agent.saves.unsaved if agent.trains_plainly and not group.terminated else None,
        holds_state=agent.held_stop is None and agent.holds_state,  # by then it is reported with the end of the stop
        reached=agent.reached_step,
        went_back=group.went_back,
        world_sizes=group.world_sizes,
        rescue=agent.rescue.report,
        has_shards=agent.trials.has_shards,
        rescued=agent.rescue.rescued,
        not_resumed=agent.rescue.not_resumed,
        rescue_from="" if group.assignment.group_rank else agent.rescue_from,
        ended_round=agent.ended_round,
        vitals=group.vitals,
        begun_round=group.assignment.round if group.has_begun and agent.hosts.bad else 0,
        recap=_recap(agent, group) if group.terminated else None,
    )


def _recap(agent: Agent, group: WorkerGroup) -> Recap:
    number, step = agent.reached_step or (0, 0)
    ran_s = 0.0 if group.started_at is None or group.stop_at is None else group.stop_at - group.started_at
    return Recap(
        ran_s=max(0.0, ran_s),
        step=step if number == group.assignment.round else None,
        # Nodes may have mounted its folder at different paths.
        training=zlib.crc32(agent.trials.training.rpartition("/")[2].encode(errors="replace")),
        has_resumed=bool(agent.rescue.resumed) and not group.is_probe,
        unfit=agent.rescue.unfit,
        is_stranded=group.is_stranded,
        late_error=group.late_error,
        counted_step=group.counted_step,
        counts_from_round=group.counts_from_round,
        resize_cost_s=group.resize_cost_s,
        blames_slots=group.blames_slots,
        no_progress_restarts=min(agent.config.no_progress_restarts, 2**32 - 1),
        outage_timeout_s=agent.config.outage_timeout_s,
    )


def _late_seat(agent: Agent) -> LateSeat | None:
    if agent.lacks_workers:
        return None if agent.set_up.is_off else agent.set_up.failed or LateSeat()
    return LateSeat(is_ready=True) if agent.set_up.uid else None


def _health(agent: Agent) -> Health:
    gate = agent.gate
    return Health(
        findings=(*gate.findings, *([unreaped(gate.unreaped)] if gate.unreaped else [])),
        warning="; ".join(filter(None, (*gate.warnings, agent.config.listing))),
        is_checking=agent.is_checking,
        limit_s=agent.config.check_limit_s,
        event=gate.event,
        is_fault=gate.is_fault and GPU in agent.config.enforced_checks,
        domain=gate.domain if agent.config.reports_domain else "",
        is_degraded=bool(agent.config.listing) or (bool(gate.doubts) and GPU in agent.config.enforced_checks),
    )
