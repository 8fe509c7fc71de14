"""A node for tests: it follows the protocol as a launcher does, and its workers exist only as a state.

`FakeNode` decides nothing. It changes to the state that the daemon sends, and reports the result. Tests make it fail.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from immutables import Map
from msgspec.structs import replace

from rendezvousd.common.model import (
    Hang,
    Health,
    JobUid,
    JobWatermark,
    RoundUid,
    StopPromise,
    WorkerEvidence,
    WorkerGroupPhase,
)
from rendezvousd.common.services import Need
from rendezvousd.core.assignment import Assigned, DesiredState
from rendezvousd.core.membership.command import Command
from rendezvousd.core.membership.job_spec import JobSpec
from rendezvousd.core.membership.node import (
    NO_PROMISE,
    Assignment,
    Departure,
    Drain,
    Failure,
    NodeReport,
    NodeSpec,
    NodeUid,
    Offer,
    WorkerGroupStatus,
)
from rendezvousd.core.membership.state import Ending, Seat
from rendezvousd.core.round import Round, StopPlan
from rendezvousd.core.work import Work

LIVE = (WorkerGroupPhase.STARTING, WorkerGroupPhase.RUNNING)


@dataclass(frozen=True, slots=True)
class DaemonMessage:
    """One message of the daemon to a node."""

    job_uid: JobUid
    watermark: JobWatermark
    active_round_uid: RoundUid
    desired_state: DesiredState
    hang_check: int = 0
    stop: StopPlan | None = None  # of the active round


@dataclass(eq=False)
class FakeNode:
    """One launcher process and its workers. `worker_group.alive` is the number that is really alive."""

    uid: NodeUid
    name: str
    job_spec: JobSpec
    spec: NodeSpec
    needs: tuple[Need, ...] = ()
    submission: str = ""
    exclusive: bool = True  # the user set the submission, as with --rdzv-conf=submission=
    started_at: float = 0.0
    watermark: JobWatermark = JobWatermark()
    worker_group: WorkerGroupStatus | None = None
    offer: Offer | None = None
    offers: int = 0
    message: DaemonMessage | None = None  # the last one received
    leaving: str | None = None
    drain: Drain | None = None
    calls: int = 0  # of should_stop(), by its workers in each round; 0: they never ask
    promise: StopPromise = NO_PROMISE
    outcome: Ending | Departure | None = None
    outcome_seen: str = ""
    refused: bool = False
    exited: bool = False
    cut_off: bool = False  # no message arrives, in either direction
    failed_at: dict[int, float] = field(default_factory=dict)  # by rank: failures that were not reported yet
    entry: str = ""
    command: Command | None = None
    release: str = ""
    rescue_wire: int = 0
    ends_with_loss: bool = False
    expected_nodes: int = 0
    reached: Map[str, bool] | None = None
    work: Work | None = None
    description: frozenset[tuple[str, str]] = frozenset()
    paths: bytes = b""
    health: Health | None = None
    host: str = ""
    does: dict[str, Any] = field(default_factory=dict)  # what its workers do: fields of WorkerEvidence
    outbox: list[NodeReport] = field(default_factory=list)
    inbox: list[DaemonMessage] = field(default_factory=list)

    def __post_init__(self) -> None:
        self._keep_offer()

    # ------------------------------------------------------------------------------------------ what it does

    @property
    def alive(self) -> int:
        return self.worker_group.alive if self.worker_group is not None else 0

    @property
    def leaving_for_good(self) -> bool:
        return self.leaving is not None or self.outcome is not None or self.refused

    @property
    def in_active_round(self) -> bool:
        """Return whether the workers of its round may live, by the last message."""
        group, message = self.worker_group, self.message
        return group is not None and message is not None and group.round_uid == message.active_round_uid

    def receive(self, message: DaemonMessage) -> None:
        """Receive a desired state, and change to it at once."""
        self.message = message
        self.watermark = message.watermark
        self._reply(0 if self.spec.is_service else message.hang_check)
        if isinstance(message.desired_state, Ending | Departure):
            self.outcome = message.desired_state
            if isinstance(message.desired_state, Ending):
                self.outcome_seen = message.job_uid
        self._settle()
        if (
            message.stop is not None
            and self.in_active_round
            and self.promise is NO_PROMISE
            and not self.spec.is_service
        ):
            self._promise()

    def _promise(self) -> None:
        assert self.worker_group is not None
        if self.worker_group.phase is WorkerGroupPhase.RUNNING and self.calls:
            self.promise = StopPromise(self.calls + 1)
        elif self.worker_group.phase in LIVE:
            self.promise = StopPromise(0, "rank 0 has not called should_stop()")
        else:
            self.promise = StopPromise(1)

    def start(self) -> None:
        """Start the workers of the assigned seat."""
        assert self.worker_group is not None
        assert self.worker_group.phase is WorkerGroupPhase.STARTING
        self.worker_group = replace(self.worker_group, phase=WorkerGroupPhase.RUNNING, alive=self.spec.slots)

    def finish(self) -> None:
        """All workers exit with 0."""
        assert self.worker_group is not None
        assert self.worker_group.phase in LIVE
        self.worker_group = replace(self.worker_group, phase=WorkerGroupPhase.SUCCEEDED, alive=0)

    def stop_as_agreed(self) -> None:
        """All workers save their state and exit, if they know when."""
        stop = self.message.stop if self.message is not None else None
        agreed = stop is not None and stop.call > 0 and self.in_active_round and self.promise.call > 0
        if agreed and self.worker_group is not None and self.worker_group.phase is WorkerGroupPhase.RUNNING:
            self.worker_group = replace(self.worker_group, phase=WorkerGroupPhase.DRAINED, alive=0)

    def fail(self, now: float, failure: Failure, *, alive: int = 0) -> None:
        """A worker fails, and `alive` others still run."""
        assert self.worker_group is not None
        failures = (*self.worker_group.failures, failure)
        self.worker_group = replace(self.worker_group, phase=WorkerGroupPhase.FAILED, alive=alive, failures=failures)
        self.failed_at[failure.rank] = now

    def suspects(self, **does: Any) -> None:
        """The workers make no progress, and do this."""
        assert self.worker_group is not None
        self.does = {"idle_s": 60.0, "limit_s": 60.0, **does}
        hang = self.worker_group.hang or Hang()
        self.worker_group = replace(self.worker_group, hang=replace(hang, suspected=True))

    def goes_on(self) -> None:
        """The workers make progress again."""
        self.does = {}
        if self.worker_group is not None and self.worker_group.hang is not None:
            self.worker_group = replace(self.worker_group, hang=replace(self.worker_group.hang, suspected=False))

    def _reply(self, check: int) -> None:
        """Reply to a check with what each worker does."""
        group = self.worker_group
        if group is None or not check or not self.in_active_round or group.assignment is None:
            return
        hang = group.hang or Hang()
        if hang.check != check:
            ranks = range(group.assignment.first_rank, group.assignment.first_rank + group.alive)
            workers = tuple(WorkerEvidence(rank=rank, **self.does) for rank in ranks)
            self.worker_group = replace(group, hang=replace(hang, check=check, workers=workers))

    def stopped(self) -> None:
        """All workers that were being stopped have ended."""
        assert self.worker_group is not None
        phase = (
            WorkerGroupPhase.STOPPED
            if self.worker_group.phase is WorkerGroupPhase.STOPPING
            else self.worker_group.phase
        )
        self.worker_group = replace(self.worker_group, phase=phase, alive=0)
        self._settle()

    def cannot_reach_master(self) -> None:
        assert self.worker_group is not None
        assert self.worker_group.phase is WorkerGroupPhase.STARTING
        self.worker_group = replace(self.worker_group, phase=WorkerGroupPhase.STOPPED, alive=0, master_unreachable=True)

    def store_dies(self) -> None:
        assert self.worker_group is not None
        self.worker_group = replace(self.worker_group, store_lost=True)
        self._settle()

    def lease_expires(self) -> None:
        """All workers end because the node could not reach the daemon for one lease (--on-daemon-loss=stop)."""
        assert self.worker_group is not None
        self.worker_group = replace(self.worker_group, phase=WorkerGroupPhase.LEASE_EXPIRED, alive=0)
        self._settle()

    def leave(self, reason: str) -> None:
        self.leaving = reason
        self._settle()

    def refuse(self) -> None:
        """The daemon refuses this node for good."""
        self.refused = True
        self._settle()

    def _settle(self) -> None:
        worker_group = self.worker_group
        may_live = (
            self.in_active_round
            and not self.leaving_for_good
            and worker_group is not None
            and not worker_group.store_lost
        )
        if worker_group is not None and worker_group.phase in LIVE and not may_live:
            self.worker_group = replace(
                worker_group, phase=WorkerGroupPhase.STOPPING if worker_group.alive else WorkerGroupPhase.STOPPED
            )
        self._take_seat()
        self._keep_offer()
        over = self.refused or isinstance(self.outcome, Departure) or (self.outcome and self.outcome.may_exit)
        self.exited = self.exited or (bool(over) and not self.alive)

    def _take_seat(self) -> None:
        if (
            self.message is None
            or self.leaving_for_good
            or self.alive
            or not isinstance(self.message.desired_state, Assigned)
        ):
            return
        round_ = self.message.desired_state.round
        if round_.uid != self.message.active_round_uid or (
            self.worker_group is not None and round_.number <= self.worker_group.round
        ):
            return
        self.worker_group = WorkerGroupStatus(
            round_uid=round_.uid,
            round=round_.number,
            phase=WorkerGroupPhase.STARTING,
            assignment=_echo(round_, self.message.desired_state.seat),
        )
        self.failed_at.clear()
        self.does = {}
        self.promise = NO_PROMISE
        self.offer = None

    def _keep_offer(self) -> None:
        in_round = (
            self.worker_group is not None
            and self.in_active_round
            and self.worker_group.phase in (*LIVE, WorkerGroupPhase.SUCCEEDED, WorkerGroupPhase.DRAINED)
        )
        if self.leaving_for_good or self.alive or in_round:
            self.offer = None
            return
        after = self.message.watermark.round_uid if self.message is not None else RoundUid("")
        if self.offer is None or self.offer.after != after:
            self.offers += 1
            self.offer = Offer(offer_id=f"{self.uid}-{self.offers}", after=after, address=f"{self.name}.net", port=1)

    # --------------------------------------------------------------------------------------- what it reports

    def state(self, now: float) -> NodeReport:
        """Return the report of this node. A failure keeps the age that it had in its first report."""
        worker_group = self.worker_group
        if worker_group is not None and any(f.rank in self.failed_at for f in worker_group.failures):
            aged = tuple(
                replace(f, age_s=f.age_s + now - self.failed_at.pop(f.rank)) if f.rank in self.failed_at else f
                for f in worker_group.failures
            )
            worker_group = self.worker_group = replace(worker_group, failures=aged)
        return NodeReport(
            uid=self.uid,
            name=self.name,
            ends_with_loss=self.ends_with_loss,
            expected_nodes=self.expected_nodes,
            job_spec=self.job_spec,
            spec=self.spec,
            needs=self.needs,
            submission=self.submission,
            exclusive=self.exclusive and bool(self.submission),
            entry=self.entry,
            command=self.command,
            release=self.release,
            rescue_wire=self.rescue_wire,
            reached=self.reached,
            health=self.health,
            work=self.work,
            description=self.description,
            paths=self.paths,
            host=self.host,
            uptime_s=now - self.started_at,
            watermark=self.watermark,
            worker_group=worker_group,
            offer=None if self.health is not None and self.health.is_checking else self.offer,
            leaving=self.leaving,
            drain=self.drain,
            promise=self.promise,
            outcome_seen=self.outcome_seen,
        )


def _echo(round_: Round, seat: Seat) -> Assignment:
    """Return the assignment as a node reports it. A daemon without memory rebuilds the round from it."""
    return Assignment(
        group_rank=seat.group_rank,
        group_size=len(round_.index if round_.is_service(seat.uid) else round_.seats),
        first_rank=seat.first_rank,
        slots=seat.slots,
        world_size=round_.world_size,
        role_first_rank=seat.role_first_rank,
        role_world_size=seat.role_world_size,
        restart_count=round_.restart_count,
        master_addr=round_.master.address,
        master_port=round_.master.port,
        master_offer_id=round_.master.offer_id,
    )
