"""The actions of a launcher: the output of `agent.step`."""

from __future__ import annotations

import enum
from typing import TypeAlias

from msgspec import Struct

from rdzv.node.agent.line_kinds import LineKind
from rdzv.node.agent.model import Assignment, Cause, NodeReport, Offer
from rendezvousd.common.paths import Path, Paths


class OpenStore(Struct, frozen=True):
    """Open a fresh bootstrap store for this offer. The answer is StoreOpened or StoreFailed."""

    offer_id: str


class DropStore(Struct, frozen=True):
    """Close the bootstrap store of this offer."""

    offer_id: str


class ReachMaster(Struct, frozen=True, kw_only=True):
    """Connect to the round's bootstrap store before any worker starts.

    The answer is MasterReached or MasterUnreachable. `own_port`: the port of the store that this node had offered; 0:
    none.
    """

    round_uid: str
    addr: str
    port: int
    own_port: int = 0


class ReachPeer(Struct, frozen=True):
    """Connect to the store that another node offers, after `after_s`. The answer is PeerTried."""

    offer: Offer
    after_s: float = 0.0
    path: Path | None = None  # it must work too
    key: str = ""  # of the node with that path


class Spawn(Struct, frozen=True):
    """Start the workers of a round. `survivors`: the local ranks whose processes go on in it."""

    assignment: Assignment
    survivors: frozenset[int] = frozenset()


class CollectEvidence(Struct, frozen=True, kw_only=True):
    """Read the stack and the collectives of each worker, for the daemon's hang check with the number `check`."""

    round_uid: str
    check: int


class Stop(Struct, frozen=True, kw_only=True):
    """End every process of the round. Each worker receives `signal`, and its leftovers receive TERM. What is alive
    after `grace_s` receives KILL. The answer is WorkersGone."""

    round_uid: str
    signal: int
    grace_s: float
    next_round: bool = False  # other nodes wait until this node is ready for the next round
    survivors: frozenset[int] = frozenset()  # local ranks that are left alone
    # Local ranks that are killed without a grace: they have not left their round in time, or have waited for a rescue.
    given_up: frozenset[int] = frozenset()
    save_s: float = 0.0  # the signal waits this long at most for a worker that saves, and no grace lasts beyond that
    after_s: float = 0.0  # the stop begins this much later; see ECHO_S in membership/drains.py
    own_end_s: float = 0.0  # the workers first have this long to end by themselves


class SignalWorkers(Struct, frozen=True, kw_only=True):
    """Send `signal` to each worker, after `after_s`. No stop begins with it."""

    signal: int
    after_s: float


class SpareWorkers(Struct, frozen=True):
    """Let workers ignore a SIGTERM that a scheduler has sent to all processes of the node, so that they can reach the
    agreed stop. See rdzv.page.sigterm."""


class LeaveRound(Struct, frozen=True):
    """Ask these workers to leave their round and to wait for the next one. Start no further worker."""

    local_ranks: frozenset[int]


class PeerFinished(Struct, frozen=True):
    """Notify these workers that another one of their round has ended without a failure."""

    local_ranks: frozenset[int]


class GiveUp(Struct, frozen=True):
    """Close the sockets to these workers, which have not left their round in time."""

    local_ranks: frozenset[int]


class Dismiss(Struct, frozen=True):
    """Notify the workers in `rdzv.rounds()` that no further round follows for them, so that they leave their loop."""


class AskHolders(Struct, frozen=True):
    """Ask these workers which finished step they hold and could save as a rescue. They train no further. The answers
    are RescueNews."""

    local_ranks: frozenset[int]


class WriteRescue(Struct, frozen=True):
    """Let this worker write the step that it holds as the job's rescue. It reports its progress with RescueNews."""

    local_rank: int


class DropRescue(Struct, frozen=True):
    """Set the last rescue of `training` aside before the next workers start, so that they do not resume from it."""

    training: str
    with_record: bool = False  # so the training begins as a new one, at the checkpoint that its script chooses
    is_for_good: bool = False  # the same, and neither this job nor a requeue takes the rescue back


class TakeBackRescue(Struct, frozen=True):
    """Let the next workers resume from the rescues that were set aside."""


class KillNow(Struct, frozen=True):
    """End the grace of the stop that is under way, and send SIGKILL to its processes at once."""


class PrepareStop(Struct, frozen=True):
    """Ask the workers at which call of should_stop() they can stop. The answer is StopPromised."""

    round_uid: str


class StopAt(Struct, frozen=True):
    """Let the workers stop at this call of should_stop()."""

    round_uid: str
    call: int


class CheckStop(Struct, frozen=True):
    """Check whether any worker has reached the agreed stop. If none has, the answer is StopMissed."""

    round_uid: str


class OpenGate(Struct, frozen=True):
    """Let the workers train on that have waited in should_stop() since a PrepareStop, because no stop was agreed."""

    round_uid: str


class ReadHardware(Struct, frozen=True):
    """Read the state of the GPUs and ports. The answer is HardwareRead."""

    number: int
    is_afresh: bool = False  # open NVML again, because a process that has it open keeps GPUs that new ones do not get


class RunHealthCommand(Struct, frozen=True):
    """Run the user's own command that checks this host's health. The answer is CommandChecked."""

    number: int


class EndChecks(Struct, frozen=True, kw_only=True):
    """End the health checks, and kill the user's command if it runs. `listens`: keep NVML open to record Xids for the
    next reading; otherwise release the GPUs."""

    listens: bool


class SendReport(Struct, frozen=True, kw_only=True):
    """Send this report to the daemon, at once or with the next heartbeat."""

    report: NodeReport
    at_once: bool


class Topic(enum.Enum):
    NEWS = "news"  # printed each time
    WAIT = "wait"  # why the node waits; a log gets each reason once
    CAUSE = "cause"  # why a round broke; may arrive in two parts
    WARN = "warn"


class LogLine(Struct, frozen=True):
    """A line for the console. `cause` is only for Topic.CAUSE. The line may be held back for `after_s`, because another
    line may replace it."""

    topic: Topic
    text: str
    cause: Cause | None = None
    after_s: float = 0.0
    is_repeated: bool = False  # other lines have shown this news or wait, or the output of this cause
    key: str = ""  # waits with the same key count as one, whatever their texts and the news between them
    kind: LineKind = LineKind.OF_NODE
    round: int = 0  # that begins or ends with this line
    for_job: str = ""  # the text for a console of the whole job; empty: the same


class LookAtWorkers(Struct, frozen=True):
    """Read whether the workers have finished a step or are saving, while no daemon answers. The answer is
    WorkersLooked."""

    round_uid: str


class AskFirstNode(Struct, frozen=True, kw_only=True):
    """Ask the round's first node whether the round still runs, while no daemon answers. The answer is
    FirstNodeAnswered."""

    link: Paths
    round_uid: str
    group_rank: int
    has_succeeded: bool


class PauseWorkers(Struct, frozen=True, kw_only=True):
    """Suspend all workers (`is_on`), or let them go on."""

    is_on: bool


class Exit(Struct, frozen=True, kw_only=True):
    """End the launcher. The last report has `flush_s` at most to reach the daemon."""

    code: int
    text: str
    is_outcome: bool = False  # the code is the job's, not only this node's
    is_bad_host: bool = False  # the node leaves, because its host is bad
    has_failed: bool = False  # the outcome of the job is a failure
    lacks_output: bool = False  # the code is 0, but this node exits with DO_NOT_RUN_AGAIN
    cause: Cause | None = None
    flush_s: float = 0.0
    last_stop: Stop | None = None  # after the report, dismiss and stop the workers that wait for a round


SignOrder: TypeAlias = LookAtWorkers | AskFirstNode | PauseWorkers
HealthOrder: TypeAlias = ReadHardware | RunHealthCommand | EndChecks
SurvivorOrder: TypeAlias = LeaveRound | PeerFinished | GiveUp | Dismiss
RescueOrder: TypeAlias = AskHolders | WriteRescue | DropRescue | TakeBackRescue

Order: TypeAlias = (
    OpenStore
    | DropStore
    | ReachMaster
    | ReachPeer
    | Spawn
    | CollectEvidence
    | Stop
    | SignalWorkers
    | SpareWorkers
    | SurvivorOrder
    | RescueOrder
    | HealthOrder
    | SignOrder
    | KillNow
    | PrepareStop
    | StopAt
    | CheckStop
    | OpenGate
    | SendReport
    | LogLine
    | Exit
)
