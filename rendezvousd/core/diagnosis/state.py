"""What a job remembers of its alerts, and of the vitals of its workers."""

from __future__ import annotations

import enum

from immutables import Map
from msgspec import Struct

from rendezvousd.common.vitals import Alert, Quiet, RankSpeed, RefusedUpdate, ReplicaSum, Stall
from rendezvousd.core.durability import InHistory, Transient
from rendezvousd.core.membership.host import HostKey


class Repair(Struct, frozen=True):
    """Why the workers of a round should stop between two steps: a node is slow, or has computed bad numbers."""

    uid: str  # of the node
    text: str  # for people
    needs_spare: bool = False


class StallState(enum.Enum):
    """How far the daemon is with the alert about a round in which nothing happens: no stall, found and waiting for
    stacks, alerted, or excused."""

    NONE = enum.auto()
    FOUND = enum.auto()  # the next hang check ends with its alert
    NAMED = enum.auto()
    EXCUSED = enum.auto()


class RoundVitals(Struct, frozen=True, kw_only=True):
    """What the daemon has measured in one round: slow ranks, checksums of replicas, and stalls. The maps with
    measurements are by node uid, and are emptied by each comparison."""

    quiet: Quiet | None = None  # the longest silence that a node has reported
    quiet_node: str = ""  # its uid
    wants_places: bool = False  # the next hang check ends with an alert about that silence
    speeds: Map[str, tuple[RankSpeed, ...]] = Map()
    slow_ranks: Map[int, int] = Map()  # in how many windows in a row
    slow_devices: Map[int, int] = Map()  # the same, for the ranks whose probe is slow
    starved_windows: int = 0  # in a row, in which all ranks have waited for data
    sums: Map[str, tuple[ReplicaSum, ...]] = Map()
    were_equal: bool | None = None  # all replicas, at the last comparison; None: there was none
    odd_replicas: tuple[int, ...] = ()  # their ranks, at that comparison
    repair: Repair | None = None
    stalls: Map[str, Stall] = Map()  # as long as their nodes report them
    stall_state: StallState = StallState.NONE
    stalled_at: float = 0.0  # the last sign of life before that stall
    has_named_stall: bool = False
    has_chaos: bool = False  # a member has caused a fault of --chaos


class Retry(Struct, frozen=True, kw_only=True):
    """The last training step whose update the workers refused because its gradients were not finite, and how often the
    job has tried it."""

    round: int
    step: int
    origins: tuple[RefusedUpdate, ...]
    where: str  # their ranks and nodes, for people
    suspect: HostKey | None  # of the only node among them
    attempts: int
    is_passed: bool = False  # workers have reported a later step since
    is_left: bool = False  # to the script, because a worker has got such gradients again

    def may_be(self, step: int) -> bool:
        """Return whether gradients that are not finite in `step` may be the same fault as that of this retry. An
        earlier step may be, because a check after unsaved steps names only their last one."""
        return step == self.step or (step < self.step and self.is_left and not self.origins)

    def replaces(self, host: HostKey) -> bool:
        """Return whether a spare makes the next attempt at this step instead of `host`, because that host has produced
        bad gradients in it twice."""
        return self.attempts > 1 and not self.is_passed and self.suspect == host


class JobDiagnosis(Struct, frozen=True, kw_only=True):
    """The alerts of a job, and what the measurements of its workers have shown so far."""

    alerts: InHistory[tuple[Alert, ...]] = ()  # the newest last
    over: InHistory[frozenset[str]] = frozenset()  # kinds whose last alert no longer applies
    odd: InHistory[Map[str, str]] = Map()  # by node uid: how its description differs, for people
    shared_variables: Transient[frozenset[str]] = frozenset()  # the words of `Program.variables` that all members have
    named_variables: Transient[frozenset[str]] = frozenset()  # the names that any of them has
    retry: Transient[Retry | None] = None
    healed: Transient[frozenset[str]] = frozenset()  # names of nodes whose odd replica has got the majority's weights
    round: Transient[int] = 0  # that `of_round` belongs to
    of_round: Transient[RoundVitals] = RoundVitals()
