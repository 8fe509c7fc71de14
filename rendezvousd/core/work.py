"""What a node reports about the training that its workers do, grouped by the folder that reads it."""

from __future__ import annotations

from msgspec import Struct

from rendezvousd.common.checkpoints import NO_CHECKPOINTS, Checkpoints, SaveProgress, Unsaved
from rendezvousd.common.decisions import Decisions
from rendezvousd.common.model import LateSeat, Rescue, Rescued, RescueState
from rendezvousd.common.pauses import NO_PAUSES, Pauses
from rendezvousd.common.program import Program
from rendezvousd.common.services import ServiceState
from rendezvousd.common.verdicts import Recap
from rendezvousd.common.vitals import Alert, Vitals
from rendezvousd.core.persistence.memo import Memo


class Reached(Struct, frozen=True, order=True):
    """The last step that workers have finished in a round."""

    round: int
    is_exact: bool  # False: it is from the last heartbeat of a lost node
    step: int


class FailuresWork(Struct, frozen=True, kw_only=True):
    """The part of a node's `Work` that the policy for failures reads."""

    recap: Recap | None = None  # None: its workers run, or it reports none
    memo: Memo | None = None  # as an earlier daemon has sent it
    begun_round: int = 0  # in which its workers have come to their steps; reported only while a host may be bad
    pauses: Pauses = NO_PAUSES  # unless this daemon has sent the same
    late_round: int = 0  # since which its workers are no forks; 0: they may be


class DiagnosisWork(Struct, frozen=True, kw_only=True):
    """The part of a node's `Work` with its alerts, and its measurements of its workers."""

    alerts: tuple[Alert, ...] = ()
    vitals: Vitals = Vitals()


class ScalingWork(Struct, frozen=True, kw_only=True):
    """The part of a node's `Work` that says when, and to which size, its round can change without losing steps."""

    answers: bool = False  # `busy` and `saves` answer the daemon's question
    busy: str = ""  # why a worker cannot leave its round now, for people; empty: all can
    saves: bool = False  # all its workers ask should_stop() in a loop
    follows_trainers: bool = False  # see scaling/same_training.py
    # Its workers need a multiple of the first that divides the second. The flag: they refuse their present size.
    world_sizes: tuple[int, int, bool] | None = None
    checkpoints: Checkpoints = NO_CHECKPOINTS  # unless this daemon has sent the same
    unsaved: Unsaved | None = None  # while the daemon asks, or wants an agreed stop; None: no save is worth a wait
    is_saving: bool = False  # a save of its workers moves, and may need those of other nodes
    save_progress: SaveProgress = SaveProgress()
    decisions: Decisions = Decisions()  # as an earlier daemon has sent them


class RescueWork(Struct, frozen=True, kw_only=True):
    """The part of a node's `Work` that only a node with `--rescue` reports."""

    rescue: Rescue = Rescue()
    rescued: Rescued = Rescued()
    ended_round: int = 0  # the last one whose last step was the end of a training
    trainings: tuple[str, ...] = ()  # see rescue/trainings.py
    lineage: str = ""
    continues: bool = False  # the scheduler may have run its lineage before
    rescue_from: str = ""
    snapshot_nodes: int = 0  # the only number that can load the snapshot of an earlier job; 0: any


class StatusWork(Struct, frozen=True, kw_only=True):
    """The part of a node's `Work` with the progress of its workers, and whether it can notify people."""

    reached: Reached | None = None
    went_back: tuple[int, int] | None = None  # in its present round: from which step, and to which
    not_resumed: str = ""  # why its present round does not continue from the last rescue
    duties: int = 0  # see rendezvousd.common.hosts


class Work(Struct, frozen=True, kw_only=True):
    """The optional part of a `NodeReport`, about the training that the node's workers do. on_report.py passes the
    first fields on to membership, and each `for_` field belongs to the folder with that name."""

    holds_state: bool = False  # a worker waits for the next round with the whole state
    has_shards: bool = False  # of a model, in its memory
    has_link: bool = False  # it takes part in the link between the members of its round
    late_seat: LateSeat | None = None
    service: ServiceState | None = None
    program: Program | None = None
    started_nodes: int = 0  # launchers that the scheduler has started with this one; 0: unknown

    for_failures: FailuresWork = FailuresWork()
    for_diagnosis: DiagnosisWork = DiagnosisWork()
    for_scaling: ScalingWork = ScalingWork()
    for_rescue: RescueWork = RescueWork()
    for_status: StatusWork = StatusWork()

    @property
    def rescue_state(self) -> RescueState:
        """How far the node is in saving the last step of its round."""
        return self.for_rescue.rescue.state

    @property
    def rescues(self) -> bool:
        """Whether the node holds or writes the last step of a broken round for `--rescue`, or still asks its workers
        for it."""
        state = self.rescue_state
        is_answering = state is RescueState.ARMED and bool(self.for_scaling.busy)
        return state in (RescueState.HOLDS, RescueState.WRITES) or is_answering

    @property
    def delays_stop(self) -> bool:
        """Whether the node keeps its workers on purpose after their round has broken, because one is busy or rescues
        its step."""
        return bool(self.for_scaling.busy) or self.rescues
