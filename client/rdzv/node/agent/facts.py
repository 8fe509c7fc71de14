"""The events that can happen to a node: the input of `agent.step`.

Instants (`..._at`, `now`) are seconds of this machine's monotonic clock. Durations end in `_s`.
"""

from __future__ import annotations

import enum
import math
from typing import TypeAlias

from msgspec import Struct

from rdzv.node.agent.hardware_readings import HardwareReading
from rdzv.node.agent.model import DesiredState, LoopPhase, WatchReason
from rdzv.node.processes.facts import ForkedLife
from rendezvousd.common.checkpoints import Checkpoints, SaveProgress, Unsaved
from rendezvousd.common.model import COLLECTIVE, SPAWN, WorkerEvidence
from rendezvousd.common.paths import Paths
from rendezvousd.common.pauses import Pauses
from rendezvousd.common.services import ServiceState
from rendezvousd.common.vitals import Description, Quiet, RankSpeed, RefusedUpdate, ReplicaSum, Stall


class DesiredStateReceived(Struct, frozen=True, kw_only=True):
    """The daemon has replied with this node's whole desired state."""

    desired_state: DesiredState


class DaemonAway(Struct, frozen=True, kw_only=True):
    """An attempt to reach a daemon failed, or the stream to it broke. `text` has the endpoint and the error."""

    text: str
    later_round: int = 0  # the arbiter shows that this round was sealed without this node; 0: it shows none


class ScriptRead(Struct, frozen=True):
    content: str  # a digest; empty: it cannot be read
    body: str = ""  # see Program in rendezvous.proto


class WorkersLooked(Struct, frozen=True, kw_only=True):
    """The reply to `LookAtWorkers`: a counter of the workers' steps, and whether one of them saves a checkpoint."""

    round_uid: str
    steps: int  # changes with each finished step
    is_saving: bool


class MemberAsked(Struct, frozen=True, kw_only=True):
    """Another member of the round has lost the daemon, and has asked this node, the first one, whether the round
    runs."""

    round_uid: str
    group_rank: int
    has_succeeded: bool


class FirstNodeAnswered(Struct, frozen=True, kw_only=True):
    """The round's first node has replied to `AskFirstNode`: whether all members have asked it, and have succeeded."""

    round_uid: str
    all_asked_at: float | None  # all members have asked since then; None: some have not
    all_succeeded: bool


SignFact: TypeAlias = WorkersLooked | MemberAsked | FirstNodeAnswered


class DaemonRefused(Struct, frozen=True, kw_only=True):
    """A daemon refused this node. Trying again does not help."""

    text: str


class CannotHost(Struct, frozen=True, kw_only=True):
    """This node should host the daemon and cannot."""

    text: str


class StoreOpened(Struct, frozen=True, kw_only=True):
    """The bootstrap store for an offer listens at `port`, on `address` or, if that is empty, on all addresses."""

    offer_id: str
    port: int
    address: str = ""
    mover_port: int = 0


class StoreFailed(Struct, frozen=True, kw_only=True):
    offer_id: str
    text: str


class StoreLost(Struct, frozen=True, kw_only=True):
    """An open store is gone. An empty `offer_id` means all stores. `unusable`: this host could not serve any store, so
    the next one would fail too."""

    offer_id: str
    text: str
    unusable: bool = False


class MasterReached(Struct, frozen=True, kw_only=True):
    """This node could connect to the bootstrap store of its round, so its workers may start."""

    round_uid: str


class MasterUnreachable(Struct, frozen=True, kw_only=True):
    round_uid: str
    text: str


class PeerTried(Struct, frozen=True, kw_only=True):
    offer_id: str
    reached: bool


class WorkersStarted(Struct, frozen=True, kw_only=True):
    round_uid: str


class SpawnFailed(Struct, frozen=True, kw_only=True):
    """A worker could not be started. Other workers may be running."""

    round_uid: str
    local_rank: int
    text: str
    kind: str = SPAWN


class LoadFault(enum.Enum):
    """Why a worker could not load a file before its first step."""

    TORN = enum.auto()  # or it is incomplete
    REFUSED = enum.auto()  # it is whole, and the script or torch does not take it
    MAY_PASS = enum.auto()  # storage, memory or a peer has failed


class WorkerEnded(Struct, frozen=True, kw_only=True):
    """A worker process has exited or was killed. The fields have what the launcher has found out about its end."""

    round_uid: str
    local_rank: int
    exit_code: int
    signal: int  # the signal that ended it, or 0
    at: float
    text: str = ""  # its error file, or the end of its stderr
    preceding: str = ""  # as in Failure
    victim: bool = False
    kind: str = ""  # as in Failure
    pid: int = 0
    unix_s: float = 0.0  # wall clock time of its end, to print
    stopped: bool = False  # it ended because should_stop() returned True
    step: int | None = None  # the last one that all workers of the node have finished; None: none was reported
    counted: tuple[int, bool] = (0, False)  # `counted_step` and `counts_from_round` of a Recap
    life: ForkedLife | None = None
    load_fault: LoadFault | None = None

    @property
    def is_late(self) -> bool:
        return self.life is not None and self.life.is_late


class WorkersGone(Struct, frozen=True, kw_only=True):
    """No process of the round is left, descendants included."""

    round_uid: str
    step: int | None = None  # as in WorkerEnded
    reached: int | None = None  # the same, but by the workers' rdzv.State if they have one
    is_done: bool = False  # a worker had reported the end of its training
    is_stranded: bool = False  # as in Recap
    resize_cost_s: int = 0  # the same
    blames_slots: bool = False  # the same
    counted: tuple[int, bool] = (0, False)  # as in WorkerEnded


class WorkersSeen(Struct, frozen=True, kw_only=True):
    """The launcher has checked which workers would lose work in a stop. `busy` says what each of those does."""

    round_uid: str
    watch: WatchReason
    busy: tuple[str, ...] = ()
    saves: bool = False


class WorkersBegan(Struct, frozen=True, kw_only=True):
    """A worker has reached its first step in this round. It continues the training after the step `after_step`."""

    round_uid: str
    local_rank: int
    after_step: int
    unsaved_steps: int = 0  # that `--rescue-interval` has allowed after that one


class SizesRequested(Struct, frozen=True, kw_only=True):
    """The workers can resume their training only at certain world sizes, which the daemon must know for later
    rounds."""

    round_uid: str
    world_sizes: tuple[int, int, bool]  # as in Rescuing


class CollectiveFailed(Struct, frozen=True, kw_only=True):
    """A collective has failed in a worker, probably because of a peer. The worker stays alive to recover or rescue."""

    round_uid: str
    local_rank: int
    text: str
    kind: str = COLLECTIVE  # as in Failure


class AtRisk(Struct, frozen=True):
    """A measurement under `--rescue`: whether a failure now would lose more work than the job's settings allow."""

    applies: bool


class Stalled(Struct, frozen=True):
    """A measurement: the workers have shown no sign of life for `--warn-after`. A `stall` of None ends that state."""

    stall: Stall | None


class ChaosFault(Struct, frozen=True):
    """This node is about to cause a fault of --chaos."""


class OnlyDumps(Struct, frozen=True):
    """The workers have ended, except for those whose core dumps the kernel still writes."""

    round_uid: str


class Measured(Struct, frozen=True):
    """The launcher has a new measurement for the `Vitals` in its report. A `value` of None: the workers' quiet is
    over."""

    round_uid: str
    value: Quiet | tuple[RankSpeed, ...] | RefusedUpdate | ReplicaSum | AtRisk | Stalled | ChaosFault | None
    text: str = ""  # with a RefusedUpdate: where the script is


class SavesSeen(Struct, frozen=True, kw_only=True):
    """Whether the workers are saving a checkpoint of their script now, and how much they have trained since the
    last."""

    round_uid: str = ""
    is_saving: bool = False  # a worker is in the middle of a save that moves
    is_long: bool = False  # that save is worth a report to the other nodes
    has_stepped: bool = False
    counts_steps: bool = False  # a step of its workers would be seen
    is_plain: bool = False  # they train, and only the script's own checkpoints keep their state
    unsaved: Unsaved | None = None  # as in AtStake
    progress: SaveProgress = SaveProgress()


class CheckpointsSeen(Struct, frozen=True):
    """This node has seen its script save or load a checkpoint. `checkpoints` is merged with what the job knows."""

    checkpoints: Checkpoints


class OverwriteRefused(Struct, frozen=True, kw_only=True):
    """A worker was about to replace or delete the checkpoint `path` in a round that has not resumed, and is blocked."""

    round_uid: str
    local_rank: int
    path: str


class PausesLearnt(Struct, frozen=True):
    """The workers have gone on after a long pause. All nodes must learn its length, to raise their limits for hangs."""

    pauses: Pauses


class Alerted(Struct, frozen=True):
    """This node has found something that the user of the job must know. The fields are those of an Alert."""

    kind: str
    text: str


class Surveyed(Struct, frozen=True):
    """The launcher has a new description of its software and hardware, or new network paths, for the next report."""

    description: Description
    paths: Paths | None


class RescueWord(enum.Enum):
    """The kinds of messages that a worker sends to its launcher under `--rescue`. The values are those on the
    socket."""

    RESUMES = "resumes"  # the training that `text` names, from a rescue or a checkpoint that the script has not chosen
    UNFIT = "unfit"  # it is about to fail, because it cannot go on from that; `text` says why
    UNREAD = "unread"  # it must not train without a step that it cannot read; `text` has the error
    DIVERGED = "diverged"  # its script has loaded a checkpoint that is not finite; `text` names it
    IN_DOUBT = "in doubt"  # neither a resume nor a plain start would help; `text` has the cause
    NOT_RESUMED = "not resumed"  # `text` says why this round does not continue from the last rescue
    ARMED = "armed"  # it is in this training, which can be rescued
    ADVANCED = "advanced"  # it has made a new step in it
    INTERRUPTED = "interrupted"  # an exception has left it, so it has not ended
    PROBED = "probed"  # it has made the update of a probe, and waits to be killed
    SHARDED = "sharded"  # that training copies its shards in each step
    COPIED = "copied"  # all ranks have copied a new step of it, for the first time in this round
    DISARMED = "disarmed"  # `number` is 1 if the training goes on without a rescue
    HOLDS = "holds"  # the step `number`
    HOLDS_NOTHING = "holds nothing"  # `text` says why; empty: nothing would be lost
    WRITES = "writes"  # it has written `number` bytes
    SAVED = "saved"
    FAILED = "failed"  # `number` is 1 if the state itself is at fault, and 0 if another node may succeed


class RescueNews(Struct, frozen=True, kw_only=True):
    """A message of one worker under `--rescue`. `RescueWord` says what `number` and `text` mean for each kind."""

    round_uid: str
    local_rank: int
    word: RescueWord
    number: int = 0
    text: str = ""


class TrainingUsed(Struct, frozen=True):
    """A worker keeps its rescues at the path `training`. The job remembers these paths, to resume and to clean up."""

    training: str
    is_read_next: bool = False  # the worker reads its rescue only after this fact; False for a rescue point


class Continuable(Struct, frozen=True):
    """A later job could continue this one with this value of `--rescue-from`."""

    path: str


class WorkersStopped(Struct, frozen=True, kw_only=True):
    """All workers of the round were stopped without an order. torch's agent does this when one of them fails."""

    round_uid: str


class ServiceSeen(Struct, frozen=True, kw_only=True):
    """The launcher has a new state of the service that this node runs, such as that its `--ready-command` has
    passed."""

    round_uid: str
    state: ServiceState


class HangSuspected(Struct, frozen=True, kw_only=True):
    """A worker has made no progress for longer than its limit, or (`suspected` is False) all make progress again."""

    round_uid: str
    suspected: bool


class EvidenceCollected(Struct, frozen=True, kw_only=True):
    """The reply to `CollectEvidence`: the stack and the collectives of each worker, for the daemon's hang check."""

    round_uid: str
    check: int
    workers: tuple[WorkerEvidence, ...]
    step: int | None = None  # as in WorkerEnded


class LoopChanged(Struct, frozen=True, kw_only=True):
    """A worker has entered or left its round in its loop over `rdzv.rounds()`. `text`: why it has left the loop."""

    round_uid: str
    local_rank: int
    phase: LoopPhase
    text: str = ""
    holds_state: bool = True  # for OUT: it can give the others the whole state


class LinkClosed(Struct, frozen=True, kw_only=True):
    """The socket to a worker that loops over `rdzv.rounds()` is closed, usually because its process has ended."""

    local_rank: int


class Signalled(Struct, frozen=True, kw_only=True):
    """This launcher has received a signal that it handles."""

    signal: int


class LeaveRequested(Struct, frozen=True, kw_only=True):
    """This launcher is asked to leave the job, by a signal or for another reason (signal 0)."""

    signal: int
    reason: str
    drained: bool = False  # after a DrainRequested, without an agreement
    succeeded: bool = False  # its workers have, and it waits no longer for the others
    refused: bool = False  # another start would not help


class DrainRequested(Struct, frozen=True, kw_only=True):
    """This node must leave after its workers have saved their state, or after `grace_s`."""

    reason: str
    grace_s: float
    by_daemon: bool = False  # an operator has asked the daemon
    signal: int = 0  # this signal has stopped the node, and only --rescue makes that a drain; 0: none
    notice_s: float = math.inf  # until the host is taken away, if the notice implies that


class StopPlanned(Struct, frozen=True):
    """During a drain under `--rescue`, the launcher has decided again whether to wait for the step that is under
    way."""

    round_uid: str
    holds: bool  # the workers get no more time to reach the agreed stop


class StopMissed(Struct, frozen=True):
    """The answer to CheckStop: no worker has reached the agreed stop."""

    round_uid: str
    has_handlers: bool = False  # a script has its own handler of SIGTERM


class StopSaved(Struct, frozen=True):
    """The workers have saved the step of the agreed stop. One now waits for SIGTERM, to run its script's own
    handler."""

    round_uid: str


class StopPromised(Struct, frozen=True, kw_only=True):
    """The reply to `PrepareStop`: the `call` of should_stop() at which the workers can stop, or why they cannot."""

    round_uid: str
    call: int = 0
    refusal: str = ""


class LeaseEnds(Struct, frozen=True, kw_only=True):
    """No daemon has renewed the workers' lease in time (`--on-daemon-loss=stop`), so the node must stop them."""

    round_uid: str
    late_s: float  # since the workers should have received TERM
    left_s: float  # until the workers are killed; 0: now


class ZygoteLearns(Struct, frozen=True):
    """The zygote has begun or finished learning the script's imports."""

    is_learning: bool


class FilesTaken(Struct, frozen=True, kw_only=True):
    """The node has taken files from `--compile-cache` (`are_unproven`), or has since finished a step with them."""

    are_unproven: bool


class HardwareRead(Struct, frozen=True, kw_only=True):
    """The reply to the `ReadHardware` with this number: the state of the node's GPUs and InfiniBand ports."""

    number: int
    reading: HardwareReading


class CommandChecked(Struct, frozen=True, kw_only=True):
    """The reply to the RunHealthCommand with this number. `failure`: for people; empty: the command has passed."""

    number: int
    failure: str


class Unreaped(Struct, frozen=True):
    """`count` processes still exist after SIGKILL, so the node must not offer itself. It comes with 0 when they end."""

    count: int


class TimePassed(Struct, frozen=True):
    """The instant that `wakes_at` has named has come. The fact changes nothing, but lets the rules run."""


# about the workers of one round
RoundFact: TypeAlias = (
    MasterReached
    | MasterUnreachable
    | WorkersStarted
    | SpawnFailed
    | WorkerEnded
    | WorkersGone
    | WorkersStopped
    | ServiceSeen
    | HangSuspected
    | EvidenceCollected
    | StopPromised
    | StopMissed
    | StopPlanned
    | StopSaved
    | WorkersSeen
    | WorkersBegan
    | SizesRequested
    | CollectiveFailed
    | RescueNews
    | Measured
    | OnlyDumps
)

Fact: TypeAlias = (
    DesiredStateReceived
    | DaemonAway
    | DaemonRefused
    | CannotHost
    | StoreOpened
    | StoreFailed
    | StoreLost
    | RoundFact
    | LeaveRequested
    | DrainRequested
    | Signalled
    | PeerTried
    | LoopChanged
    | LinkClosed
    | LeaseEnds
    | ZygoteLearns
    | FilesTaken
    | TrainingUsed
    | Continuable
    | Alerted
    | PausesLearnt
    | SavesSeen
    | CheckpointsSeen
    | OverwriteRefused
    | Surveyed
    | ScriptRead
    | SignFact
    | HardwareRead
    | CommandChecked
    | Unreaped
    | TimePassed
)
