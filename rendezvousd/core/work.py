"""What a job would lose if its workers were stopped now, and what it has lost. See status.going_back."""

from __future__ import annotations

import math

from immutables import Map
from msgspec import Struct

from rendezvousd.common.checkpoints import NO_CHECKPOINTS, Checkpoints, Unsaved
from rendezvousd.common.decisions import Decisions
from rendezvousd.common.model import LateSeat, Rescue, Rescued, RescuePlan, RescueState
from rendezvousd.common.pauses import NO_PAUSES, Pauses
from rendezvousd.common.program import Program
from rendezvousd.common.services import ServiceState
from rendezvousd.common.verdicts import Recap
from rendezvousd.common.vitals import Alert, Vitals
from rendezvousd.core.failures.streak import Streak
from rendezvousd.core.persistence.memo import Memo


class Reached(Struct, frozen=True, order=True):
    """The last step that workers have finished in a round."""

    round: int
    is_exact: bool  # False: it is from the last heartbeat of a lost node
    step: int


class ResizeCost(Struct, frozen=True):
    """The least `Recap.resize_cost_s` of a round. Only some nodes may know of the script's last checkpoint."""

    round: int
    seconds: int


class Work(Struct, frozen=True, kw_only=True):
    """What a node reports of the work of its workers."""

    answers: bool = False  # `busy` and `saves` answer the daemon's question
    busy: str = ""  # why a worker cannot leave its round now, for people; empty: all can
    saves: bool = False  # all its workers ask should_stop() in a loop
    holds_state: bool = False  # a worker waits for the next round with the whole state
    reached: Reached | None = None
    went_back: tuple[int, int] | None = None  # in its present round: from which step, and to which
    # Its workers need a multiple of the first that divides the second. The flag: they refuse their present size.
    world_sizes: tuple[int, int, bool] | None = None
    rescue: Rescue = Rescue()
    has_shards: bool = False  # of a model, in its memory
    trainings: tuple[str, ...] = ()  # see rescue.trainings
    lineage: str = ""
    rescue_from: str = ""
    continues: bool = False  # the scheduler may have run its lineage before
    rescued: Rescued = Rescued()
    not_resumed: str = ""  # why its present round does not continue from the last rescue
    ended_round: int = 0  # the last one whose last step was the end of a training under `--rescue`
    alerts: tuple[Alert, ...] = ()
    vitals: Vitals = Vitals()
    late_seat: LateSeat | None = None
    service: ServiceState | None = None
    recap: Recap | None = None  # None: its workers run, or it reports none
    memo: Memo | None = None  # as an earlier daemon has sent it
    begun_round: int = 0  # in which its workers have come to their steps; reported only while a host may be bad
    duties: int = 0  # see rendezvousd.common.hosts
    started_nodes: int = 0  # launchers that the scheduler has started with this one; 0: unknown
    snapshot_nodes: int = 0  # the only number that can load the snapshot of an earlier job; 0: any
    decisions: Decisions = Decisions()  # as an earlier daemon has sent them
    pauses: Pauses = NO_PAUSES  # unless this daemon has sent the same
    program: Program | None = None
    late_round: int = 0  # since which its workers are no forks; 0: they may be
    has_link: bool = False  # it takes part in the link between the members of its round
    checkpoints: Checkpoints = NO_CHECKPOINTS  # unless this daemon has sent the same
    unsaved: Unsaved | None = None  # while the daemon asks, or wants an agreed stop; None: no save is worth a wait

    @property
    def rescues(self) -> bool:
        """Whether the node has begun its part in a rescue. While its workers answer, it is armed and busy."""
        state = self.rescue.state
        return state in (RescueState.HOLDS, RescueState.WRITES) or (state is RescueState.ARMED and bool(self.busy))

    @property
    def delays_stop(self) -> bool:
        """Whether the node keeps its workers on purpose after their round has broken."""
        return bool(self.busy) or self.rescues


class Change(Struct, frozen=True, kw_only=True):
    """A change of the size of the running round that waits until the workers can leave."""

    round_uid: str
    asked_at: float
    waits: Map[str, str]  # by node uid: as `Work.busy`; empty: the node has not answered
    unsaved: Map[str, None]  # the nodes whose workers would not save their state
    due_at: float | None  # then nodes without an answer are not waited for
    grows: bool = False


class SaveAnswers(Struct, frozen=True, kw_only=True):
    """The sum of the `Work.unsaved` of one round. See scaling.saves. The maps are sets of node uids."""

    round: int = 0
    answering: Map[str, None] = Map()
    saving: Map[str, None] = Map()
    saved: Map[str, None] = Map()
    hurried: Map[str, None] = Map()  # they cannot wait
    since_at: float = -math.inf  # no training after this instant is saved
    stop_s: float = 0.0  # the longest --shutdown-timeout
    notice_at: float = math.inf  # when the first host is taken away


class JobWork(Struct, frozen=True, kw_only=True):
    """Nodes report all of this again to a new leader, so it is not stored."""

    change: Change | None = None
    steered: str = ""  # the last change of an operator, for people
    reached: Reached | None = None  # in the last round that has made steps
    rescue_from: str = ""  # as a node has last reported it. No record has it
    went_back: str = ""  # the last time that it did, for people
    went_back_round: int = 0
    went_back_steps: tuple[int, int] | None = None  # as in Work
    node_counts: tuple[int, ...] = ()  # that give one of `Work.world_sizes`, sorted; empty: any
    refused_counts: frozenset[int] = frozenset()  # of nodes, at which workers have refused to train
    started_nodes: int = 0  # the greatest of `Work`
    snapshot_nodes: int = 0  # the same
    has_shards: bool = False  # a node has reported some
    resize_cost: ResizeCost | None = None
    has_excused_slots: bool = False  # see `Recap.blames_slots`
    rescue: RescuePlan | None = None  # the last one; see rescue.rescue
    rescued: Map[int, Rescued] = Map()  # by the number of the round; see rescue.rescued
    not_resumed: tuple[int, str] = (0, "")  # the last round that did not continue from the last rescue, and why
    ended_round: int = 0  # as in Work
    late_round: int = 0  # the same
    pauses: Pauses = NO_PAUSES  # see failures.pauses
    checkpoints: Checkpoints = NO_CHECKPOINTS  # see scaling.saves
    save_answers: SaveAnswers = SaveAnswers()
    full_size: int = 0  # the nodes of a round that has lost some, until a round has as many again; see scaling.growth
    streak: Streak = Streak()  # see failures.verdicts
    streak_at: float | None = None  # when this daemon has made it; None: an earlier one has
    retry_at: float | None = None  # the end of the pause before the next try of an outage
    replaced: str = ""  # uid of the member in whose place the next round tries a spare
    unfit_due_at: Map[str, float] = Map()  # by node uid: when an unfit node is judged next
    unfit_basis: tuple[bool, ...] = ()  # what those judgements depend on
    notifier: str = ""  # its uid; see status.notifier
    notifier_flaws: tuple[int, ...] = ()  # when it was chosen; empty: it is gone
    end_reporter: str = ""  # uid of the notifier that reports that all nodes leave
    decisions: Decisions = Decisions()  # see scaling.decisions
    has_learned_options: bool = False  # a node has returned those of an operator
