"""Why a round broke, or why a job ended."""

from __future__ import annotations

import enum

from msgspec import Struct

from rendezvousd.core.membership.node import Failure, NodeUid

# The most likely causes that are kept of one round. More cannot change the root cause, and 10,000 nodes may report
# failures at once.
CAUSES_MAX = 32

# How far back an event is dated that happened at an unknown time under an earlier leader. Nodes report the true age of
# their failures, which may be consequences of this event, and no failure waits this long for a daemon.
LONG_AGO_S = 2.0**24


class CauseKind(enum.Enum):
    """The categories of the reasons why a round breaks or a job ends, as in the protocol."""

    WORKER_FAILED = "worker failed"
    WORKER_HUNG = "worker hung"
    NODE_LOST = "node lost"
    NODE_LEFT = "node left"
    NODE_REMOVED = "node removed"
    GROWTH = "growth"
    OPERATOR = "operator"
    NETWORK = "network"
    STORE_LOST = "store lost"
    JOIN_TIMEOUT = "join timeout"
    SHORT_ROUNDS = "short rounds"
    DAEMON_RESTARTED = "daemon restarted"
    RESTART_REQUESTED = "restart requested"
    HARDWARE = "hardware"

    @property
    def is_failure(self) -> bool:
        """Whether workers are the reason. Only such a cause uses a restart."""
        return self in (CauseKind.WORKER_FAILED, CauseKind.WORKER_HUNG)


class Cause(Struct, frozen=True, kw_only=True):
    """One event that breaks a round or ends a job."""

    kind: CauseKind
    at: float  # when it happened, as far as the daemon knows
    text: str  # one line for people
    note: str = ""  # a consequence, for people
    uid: NodeUid = NodeUid("")
    name: str = ""
    failure: Failure | None = None
    try_note: str = ""  # what follows from a try of an outage, for people; empty: the round was no try
    refused_step: int | None = None  # the step whose gradients were not finite
    by_chaos: bool = False  # it has followed a fault of --chaos

    @property
    def line(self) -> str:
        """Return the text with its notes."""
        return "; ".join(filter(None, (self.text, self.note, self.try_note)))
