"""The events that change a job."""

from __future__ import annotations

from typing import TypeAlias

from msgspec import Struct

from rendezvousd.common.model import Progress
from rendezvousd.core.failures.silence_wait import Pulse
from rendezvousd.core.membership.lease_math import Pace
from rendezvousd.core.membership.node import NodeReport, NodeUid


class NodeReported(Struct, frozen=True, gc=False):
    """A node sent its whole actual state."""

    report: NodeReport

    @property
    def uid(self) -> NodeUid:
        return self.report.uid


class StreamBroke(Struct, frozen=True, kw_only=True):
    """The stream of a node broke. The node may open another one within its grace, and then reports everything again."""

    uid: NodeUid


class NodeLost(Struct, frozen=True, kw_only=True):
    """The lease of a node expired."""

    uid: NodeUid
    silent_s: float  # since its last message
    why: str  # "silent for 5 s", "its connection broke"
    step: int | None = None  # in its last heartbeat
    progress: Progress | None = None  # the same
    is_silence: bool = False  # nothing shows that its launcher has ended


class PulseTaken(Struct, frozen=True, kw_only=True):
    """The engine has summed up the heartbeats of a job with silent members."""

    pulse: Pulse
    unheard: frozenset[NodeUid]  # nodes that still have a lease, but may be silent too
    pace: Pace


class NodeRemoved(Struct, frozen=True, kw_only=True):
    """An operator removes a node for good, or the node leaves without its stream."""

    uid: NodeUid
    by: str
    reason: str
    drained: bool = False  # the scheduler may run the node again
    grace_s: float = 0.0  # for an agreed stop first; 0: it leaves at once


class RestartRequested(Struct, frozen=True, kw_only=True):
    """An operator asks to break the running round and to start the workers again."""

    by: str
    reason: str
    grace_s: float = 0.0  # as in NodeRemoved


class SaveRequested(Struct, frozen=True, kw_only=True):
    """An operator asks for a checkpoint. With `stops`, all nodes are drained after it."""

    by: str
    reason: str
    stops: bool = False


class CloseRequested(Struct, frozen=True, kw_only=True):
    """An operator ends the job. With `success`, its nodes exit with 0."""

    by: str
    reason: str
    success: bool = False


class StacksRequested(Struct, frozen=True):
    """An operator wants the stacks of the workers, so the daemon begins a hang check."""


class OptionsChanged(Struct, frozen=True, kw_only=True):
    """An operator sets these options of the job."""

    by: str
    reason: str
    min_nodes: int
    max_nodes: int
    max_restarts: int
    target_nodes: int = 0  # as in JobSpec
    scale_grace_s: float = 0.0  # as in JobSpec
    same_training: bool | None = None  # None: it stays


class StoreFilled(Struct, frozen=True):
    """A worker has written the first key to the job's own key-value store."""


class StoreFoundEmpty(Struct, frozen=True):
    """A worker has called the job's own key-value store, whose content was lost with an earlier daemon."""


class TimePassed(Struct, frozen=True):
    """A timer of the job is due. The event changes nothing itself, and only lets `settle` run."""


Event: TypeAlias = (
    NodeReported
    | StreamBroke
    | NodeLost
    | PulseTaken
    | NodeRemoved
    | RestartRequested
    | SaveRequested
    | CloseRequested
    | OptionsChanged
    | StacksRequested
    | StoreFilled
    | StoreFoundEmpty
    | TimePassed
)
