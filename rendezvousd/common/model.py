"""The values of the protocol that mean the same to a launcher and to the daemon.

Values that differ between the two are in `rdzv.node.agent.model` and `rendezvousd.core`. Both pure cores import
this module, and a launcher does so before it loads protobuf. So `rendezvousd.v1.values` converts them.

Records contain the fields of JobWatermark and the values of the enums. Durations are in seconds.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping, Sequence
from typing import NewType

from msgspec import Struct, field
from msgspec.structs import replace

from rendezvousd.common.checkpoints import Unsaved
from rendezvousd.common.pauses import WorkerPause
from rendezvousd.common.risk import Risk
from rendezvousd.common.text import listed

RoundUid = NewType("RoundUid", str)
JobUid = NewType("JobUid", str)

NO_ROUND = RoundUid("")

# Kinds of a Failure, as the protocol spells them.
SPAWN = "spawn"  # the worker could not be started; the node is the reason
OOM = "oom"  # the kernel killed the worker for lack of memory
HUNG = "hung"  # the worker made no progress, and was killed
COLLECTIVE = "collective"  # the worker lives, but cannot finish a collective
ALONE = "alone"  # it lost its peers because they had finished; nothing is wrong with them or the network
PRELOAD = "preload"  # learned imports may be the reason; the nodes do without them, and no restart is used
NO_RETRY = "no-retry"  # another start would repeat it
NO_PROGRESS = "no-progress"  # several rounds in a row have ended without a greater step
WENT_BACK = "went-back"  # the worker began at an earlier step than the job had reached
OVERWRITE = "overwrite"  # the worker lives, has not resumed, and was about to replace a checkpoint of its job
NO_RESUME = "no-resume"  # the worker was not started, because its checkpoint cannot be chosen
NOT_FINITE = "not-finite"  # the worker lives, and has refused an update whose gradients are not finite
DIVERGED = "diverged"  # the same, and the step is tried no more
IN_DOUBT = "in-doubt"  # the worker lives, and neither its rescue nor a start without it gives the right result
PROBED = "probed"  # the worker lives, and has made the one update of a round without the rescue
QUIT = "quit"  # its user has quit a debugger
MISTAKE = "mistake"  # the command line of a service is wrong
UNREADY = "unready"  # the worker was not started, because a service was not ready in time
# A restart would not help, so the job fails even if restarts are left.
HOPELESS = (NO_RETRY, NO_PROGRESS, WENT_BACK, OVERWRITE, DIVERGED, MISTAKE, IN_DOUBT, NO_RESUME, QUIT)

# Python files whose functions wait for other workers.
COLLECTIVE_FILES = ("/distributed_c10d.py:", "/_functional_collectives.py:", "/inprocess/channel.py:")
# Places of files that a user has not written.
LIBRARIES = ("/site-packages/", "/dist-packages/", "/lib/python3", "<frozen ", "/client/rdzv/")
# Innermost frames that are compared. The outer ones are mostly the same.
FRAMES = 6


class Grow(enum.Enum):
    QUIET = "quiet"  # nodes that wait while a round runs are let in after the growth delay
    POLITE = "polite"  # the same, but the workers save their state first (Agreed stop)
    NOW = "now"
    NEVER = "never"


class OnDaemonLoss(enum.Enum):
    CONTINUE = "continue"
    STOP = "stop"


class RescueState(enum.IntEnum):
    """What a node can do for the rescue of its round. The numbers are those of the protocol, which explains them."""

    NONE = 0
    ARMED = 1
    HOLDS = 2
    WRITES = 3
    SAVED = 4
    FAILED = 5


class Rescue(Struct, frozen=True, kw_only=True):
    """What a node reports of the rescue of its round."""

    state: RescueState = RescueState.NONE
    step: int = 0  # that it holds
    text: str = ""  # the result of its write, for people
    is_local: bool = False  # its write has failed, and that of another node may succeed


HAS_SNAPSHOTS = "its shards were copied into memory"  # as `why_not`: no worker has to write


class Rescued(Struct, frozen=True, kw_only=True):
    """What has come of a node's part in a rescue, also in an agreed stop. Only for people."""

    saved: bool = False
    step: int = 0  # that was saved; 0: unknown
    why_not: str = ""
    was_tried: bool = False  # a worker has begun to write


class RescuePlan(Struct, frozen=True, kw_only=True):
    """Who saves the last finished step of a broken round, and what came of it."""

    round_uid: str
    writer: str = ""  # uid of a node; empty: none is named yet
    step: int = 0  # the writer begins no write of an earlier one
    outcome: str = ""  # for people; empty: there is none yet
    saved: bool = False
    writers: frozenset[str] = frozenset()  # the nodes that were named; only the daemon knows them


class WaitReason(enum.Enum):
    GATHERING = "gathering"
    SPARE = "spare"
    GROWING = "growing"
    RECOVERING = "recovering"
    COOLDOWN = "cooldown"
    UNKNOWN = "unknown"  # sent by a newer daemon


class WorkerGroupPhase(enum.Enum):
    """What a node reports of its processes of one round."""

    STARTING = "starting"
    RUNNING = "running"
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    STOPPING = "stopping"
    STOPPED = "stopped"
    LEASE_EXPIRED = "lease expired"
    DRAINED = "drained"


class Outcome(enum.Enum):
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    CLOSED = "closed"  # by an operator
    DRAINED = "drained"  # all its nodes were


class JobWatermark(Struct, frozen=True, kw_only=True):
    """The greatest values that a node ever received or that the daemon read from one."""

    job_uid: JobUid = JobUid("")
    round: int = 0
    round_uid: RoundUid = NO_ROUND
    group_size: int = 0
    restarts_used: int = 0
    charged_round: int = 0
    charged_round_uid: RoundUid = NO_ROUND


class StopPromise(Struct, frozen=True):
    """None of a node's workers gets past this call of should_stop() without the daemon's word."""

    call: int = 0  # counted from 1; 0: no promise
    refusal: str = ""  # why its workers cannot stop by themselves


class Collective(Struct, frozen=True, kw_only=True):
    """The last collective that a worker has called in a process group."""

    group: str
    number: int
    name: str  # with the sizes of its data
    pending: bool = False


UNNAMED = Collective(group="", number=0, name="", pending=True)  # it is only known that the worker has waited


class WorkerEvidence(Struct, frozen=True, kw_only=True):
    """What one worker does. Everything but its ranks may be unknown."""

    rank: int
    local_rank: int = 0
    pid: int = 0
    idle_s: float = 0.0  # since its last progress; 0: it has never reported any
    limit_s: float = 0.0  # how long it may make no progress; 0: no limit
    process_state: str = ""  # as in /proc; empty: unknown
    moves_data: bool = False  # it reads or writes files
    computes: bool = False  # it or its children use a CPU. So does a wait for a GPU
    stack: tuple[str, ...] = ()  # Python frames of the main thread, innermost first; empty: unknown
    collectives: tuple[Collective, ...] = ()
    answers: bool = False  # `collectives` is known
    no_stack: str = ""  # why `stack` is empty
    is_awaited: bool = False  # others may wait for it until its own limit; see core.diagnosis.culprit_excuses
    steps: int = 0  # grows with its steps
    loader_pid: int = 0  # it waits for this process of its DataLoader, and `stack` is that one's
    pause: WorkerPause | None = None  # None: `limit_s` is not the default of --rescue
    waits_for: str = ""  # see rendezvousd.common.waits; empty: unknown
    living_threads: tuple[str, ...] = ()  # with their lines, if its script has ended and Python waits for them

    @property
    def works(self) -> bool:
        """Whether its launcher, which has watched its whole pause, takes that for work."""
        return self.pause is not None and self.pause.works

    @property
    def has_pending(self) -> bool:
        """Whether it has called a collective that has not finished."""
        return any(it.pending for it in self.collectives)

    @property
    def waits(self) -> bool:
        """Whether it waits for other workers."""
        return self.has_pending or any(file in frame for frame in self.stack[:FRAMES] for file in COLLECTIVE_FILES)

    @property
    def is_known(self) -> bool:
        """Whether it is known what it does."""
        return self.answers or bool(self.stack)

    @property
    def place(self) -> str:
        """The innermost frame in the user's own code; empty: unknown."""
        if self.living_threads:
            return f"the end of its script, with the living threads {listed(self.living_threads)}"
        loader = f" in its loader process {self.loader_pid}" if self.loader_pid else ""
        return own_line(self.stack) + loader


def own_line(stack: Sequence[str]) -> str:
    """Return the innermost frame in the user's own code, or else the innermost one."""
    own = (frame for frame in stack if not any(path in frame for path in LIBRARIES))
    return short_frame(next(own, stack[0] if stack else ""))


def short_frame(frame: str) -> str:
    """Return a frame with the name of its file instead of the whole path."""
    name, _, file = frame.partition(" (")
    return f"{name} ({file.rpartition('/')[2]}" if file else frame


class Hang(Struct, frozen=True, kw_only=True):
    """What a node reports of workers that may hang."""

    suspected: bool = False  # a worker has made no progress for longer than its limit
    check: int = 0  # the last check that it has replied to
    workers: tuple[WorkerEvidence, ...] = ()
    no_progress: bool = False  # if the round breaks, more restarts would not help


class Tally(Struct, frozen=True, kw_only=True):
    """What workers have done since the end of their first step in a round. Histories store it."""

    round_uid: str = ""  # empty: the daemon has estimated it
    age_s: float = 0.0  # until now
    span_s: float = 0.0  # until their last step, or their last moment in a phase
    worked_s: float = 0.0  # in steps, phases and rescues; the rest of the span was stalled
    phases_s: float = 0.0
    rescues_s: float = 0.0
    intervals: int = 0  # between two reports of a step
    advanced: int = 0  # the sum of the increases of the step's number
    first_step: int | None = None  # None: the steps have no numbers
    last_step: int | None = None
    done: bool = False  # they will make no more steps
    checkpoints_s: float = 0.0  # a part of the phases
    checkpoints: int = 0
    compiled_s: float = 0.0  # by torch.compile, before the tally began
    least_compiled_s: float = 0.0  # the same, of the quickest worker that has compiled
    shares_snapshots: bool = False  # they reach a shared folder or a bucket

    def merge(self, other: Tally) -> Tally:
        """Return the tally of both. While one worker is in a phase, the others wait for it in their next step."""
        return replace(
            self if self.span_s > other.span_s else other,
            worked_s=max(self.worked_s, other.worked_s),
            phases_s=max(self.phases_s, other.phases_s),
            rescues_s=max(self.rescues_s, other.rescues_s),
            checkpoints_s=max(self.checkpoints_s, other.checkpoints_s),
            checkpoints=max(self.checkpoints, other.checkpoints),
            compiled_s=max(self.compiled_s, other.compiled_s),
            least_compiled_s=min(filter(None, (self.least_compiled_s, other.least_compiled_s)), default=0.0),
        )


class Snapshots(Struct, frozen=True, kw_only=True):
    """The newest steps of which all shards of a model exist. 0: none."""

    in_memory: int = 0
    in_folder: int = 0


class Resumed(Struct, frozen=True, kw_only=True):
    """Where the workers of a round have continued, and what the check has found. Only for people."""

    step: int = 0  # 0: at the beginning, or unknown
    check: str = ""  # empty: it has no result yet
    differs: bool = False
    compared: int = 0  # grows with what the check has found equal; 0 on a node without records


class Progress(Struct, frozen=True, kw_only=True):
    """What the workers of one node have reported of their training. It matters only in a silence, and to people."""

    workers: int  # that have reported anything
    step: int | None  # the last finished one; of the worker that is behind the others
    idle_s: float  # since the last report; of the worker that has been silent the longest
    step_s: float  # median time of the last steps; 0: unknown
    slowest: int = 0  # the local rank with the longest steps
    slowest_s: float = 0.0  # its median time
    own: float = 0.0  # the share of its time in which a worker does not wait for others; the median
    busiest: int = 0  # the local rank with the greatest share
    busiest_own: float = 0.0  # that share
    phase: str = ""  # what a worker does instead of steps
    facts: Mapping[str, str] = field(default_factory=dict)  # of the first worker that reports
    tally: Tally | None = None  # only as the daemon has read it
    snapshots: Snapshots | None = None  # None: the model is not sharded
    risk: Risk | None = None  # only from the first node of a round
    counted_steps: int = 0  # in this round, if there is no `step`. Only for people
    own_step: int | None = None  # the same, but by the own count of an optimizer
    unsaved: Unsaved | None = None  # as in Work
    saves_at_stop: bool = False  # all workers ask should_stop(), or have --rescue


class Finding(Struct, frozen=True):
    """A check that a node has failed."""

    check: str
    text: str  # for people


class Health(Struct, frozen=True, kw_only=True):
    """The result of a node's last checks."""

    findings: tuple[Finding, ...] = ()  # at most one for each check
    warning: str = ""  # for people
    is_checking: bool = False  # its workers have ended, and the result is not known yet
    limit_s: float = 0.0  # the longest time that this takes
    event: str = ""  # what has happened to its hardware in the round of its worker group, for people
    is_fault: bool = False  # the event proves a fault of the hardware
    domain: str = ""  # its NVLink domain, if the user has given it no label
    is_degraded: bool = False  # it can train, and a spare that is not degraded is preferred


class LateSeat(Struct, frozen=True, kw_only=True):
    """The workers that a node starts without a round. As in the protocol."""

    is_ready: bool = False
    failure: str = ""
    exit_code: int = 0
    restarts_used: int = 0
