"""The state of membership: what a node knows of its daemon, its offer, its round and its own end."""

from __future__ import annotations

from typing import TypeAlias, TypeVar

from msgspec import Struct, field

from rdzv.node.agent.config import Config
from rdzv.node.agent.facts import DrainRequested, LeaveRequested
from rdzv.node.agent.membership.lease import WorkerLease
from rdzv.node.agent.membership.signs_state import Signs
from rdzv.node.agent.model import DesiredState, Ended, Offer, Removed, WorkerGroup
from rdzv.node.agent.orders import Order
from rendezvousd.common.hosts import Hosts
from rendezvousd.common.model import JobWatermark, WorkerGroupPhase
from rendezvousd.common.program import Program


class Away(Struct, frozen=True, kw_only=True):
    """A period in which no daemon answers, or in which the daemon cannot store a change."""

    since: float
    text: str  # the last error
    reported: bool = False  # the console has a line about it


class StoreTrouble(Struct, frozen=True, kw_only=True):
    """A series of failures to open a bootstrap store for an offer, with the time of the next attempt."""

    since: float
    retry_at: float
    text: str


class Member(Struct, frozen=True, kw_only=True):
    """All that the protocol needs of a node. It is immutable: each rule returns a changed copy.

    `Agent` extends it with one field for each other folder. The rules of membership are typed on `Member`, so they
    cannot read those fields.
    """

    config: Config

    # The daemon: contact.py
    desired_state: DesiredState | None = None  # its last reply
    away: Away | None  # None: it answers
    unstored: Away | None = None  # it answers, but cannot store a change
    watermark: JobWatermark = field(default_factory=JobWatermark)  # the greatest one that any daemon has sent
    earlier_term: bool = False  # the node has followed a daemon of an earlier term
    spare_since: float | None = None  # None: not a spare

    # The offer: offers.py
    offer: Offer | None = None  # open, or being opened
    offers_made: int = 0  # a counter for offer ids
    hosted: str = ""  # the offer whose store serves the current round; empty: none
    trouble: StoreTrouble | None = None

    # The round: seats.py, workers.py, stopping.py
    worker_group: WorkerGroup | None = None  # of the last seat
    worker_lease: WorkerLease | None = None  # until that group has terminated; only with --on-daemon-loss=stop
    idle_at: float  # when the last process ended, or when the launcher started
    signs: Signs = Signs()
    program: Program | None = None

    # The way out: drains.py, leaving.py, exits.py
    drain: DrainRequested | None = None
    drain_until: float = 0.0
    leaving: LeaveRequested | None = None
    signalled_at: float | None = None  # of the last signal
    got_sigterm: bool = False
    skips_grace: bool = False  # in all further stops
    final_status: Ended | Removed | None = None
    final_status_at: float = 0.0
    refused: str = ""  # why no daemon takes this node
    exited: bool = False

    @property
    def leaving_for_good(self) -> bool:
        """Return whether this launcher takes no further seat: it leaves, the job has ended or removed it, or it was
        refused."""
        return self.leaving is not None or self.final_status is not None or bool(self.refused)

    @property
    def no_processes(self) -> bool:
        """Return whether the node has no workers in any round: it has had no seat, or its last group has terminated."""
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
        """Return whether this node's `worker_group` belongs to the round that the daemon's last reply names as
        active."""
        return (
            self.worker_group is not None
            and self.desired_state is not None
            and self.desired_state.active_round_uid == self.worker_group.round_uid
        )

    @property
    def break_kind(self) -> str:
        """Return why the daemon has ended the round of `worker_group`, as a kind of cause such as WORKER_FAILED.

        Empty: that round is still active, or the known cause is about a later one.
        """
        desired_state, worker_group = self.desired_state, self.worker_group
        if desired_state is None or worker_group is None or desired_state.cause is None or self.is_current:
            return ""
        return desired_state.cause.kind if desired_state.watermark.round_uid == worker_group.round_uid else ""

    @property
    def has_finished_peer(self) -> bool:
        """Return whether some worker of this node's round has already succeeded: one on this node, or all on another
        node."""
        group, desired = self.worker_group, self.desired_state
        is_here = group is not None and group.finished and not group.stopped
        return is_here or (desired is not None and desired.work.has_finished_node)

    @property
    def hosts(self) -> Hosts:
        return Hosts() if self.desired_state is None else self.desired_state.work.hosts

    @property
    def lease_s(self) -> float:
        """Return the lease that the daemon has set; 0 before its first reply."""
        return self.desired_state.lease_s if self.desired_state is not None else 0.0

    def is_other_job(self, desired: DesiredState) -> bool:
        """Return whether `desired` names a job that this node has not followed so far. This is true of a first reply,
        and only until `contact.adopt` has taken its watermark."""
        return bool(desired.job_uid) and desired.job_uid != self.watermark.job_uid


M = TypeVar("M", bound=Member)  # a rule returns the type that it gets
Decided: TypeAlias = tuple[M, list[Order]]
