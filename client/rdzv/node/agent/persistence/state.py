"""What a node keeps of its job for a daemon that has lost its memory."""

from __future__ import annotations

from msgspec import Struct

from rendezvousd.common.checkpoints import NO_CHECKPOINTS, Checkpoints
from rendezvousd.common.decisions import Decisions
from rendezvousd.common.pauses import NO_PAUSES, Pauses
from rendezvousd.common.verdicts import RoundVerdict


class Remembered(Struct, frozen=True, kw_only=True):
    """The node's copy of the job's state that its workers do not show. Each reply updates it, and `Returned` brings it
    back to a daemon that lacks it. It lasts until the launcher exits."""

    verdict: RoundVerdict = (
        RoundVerdict()
    )  # the newest one of the job. Its `memo` has the history of failures and of hosts
    decisions: Decisions = Decisions()  # of operators
    pauses: Pauses = NO_PAUSES
    checkpoints: Checkpoints = NO_CHECKPOINTS
    trainings: tuple[str, ...] = ()  # where the job's rescues are
    late_round: int = 0  # the last round in which a setting of the script came too late for a forked worker
