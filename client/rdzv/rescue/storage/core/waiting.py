"""Whether a round waits for a place that does not answer. Pure."""

from __future__ import annotations

import enum
from collections.abc import Iterable
from typing import NamedTuple

from rdzv.rescue.storage.core.entries import Doubt
from rdzv.rescue.storage.core.recognition import Match
from rendezvousd.common.durations import age_text

PATIENCE_MIN_S = 120.0
PAUSE_SHARE = 0.25  # of the wait so far
PAUSE_MIN_S = 0.5
PAUSE_MAX_S = 15.0


class Action(enum.IntEnum):
    WAIT = enum.auto()
    GO_ON = enum.auto()  # from what can be read. The new steps then replace no further one; see `choice.best_first`
    FAIL = enum.auto()


class Ruling(NamedTuple):
    action: Action
    line: str
    pause_s: float = 0.0


def patience_s(given_s: float | None, automatic_s: float) -> float:
    """Return how long a round waits. The arguments are the value of `--outage-timeout`, and its present default."""
    return max(PATIENCE_MIN_S, automatic_s) if given_s is None else given_s


def that_matters(doubts: Iterable[Doubt], step: int | None = None, *, is_in_memory: bool = False) -> Doubt | None:
    """Return a doubt that may hide a further step than the one that can be read, and rather one that may pass.

    `is_in_memory`: a node of this job has a shard of that step. Storage gets its steps from there, so it is behind.
    """

    def may_hide(doubt: Doubt) -> bool:
        if step is None:
            return True
        return not is_in_memory if doubt.step is None else doubt.step > step

    return min(filter(may_hide, doubts), key=lambda doubt: doubt.is_definite, default=None)


def about_records(doubts: Iterable[Doubt], match: Match, *, has_trained: bool) -> Doubt | None:
    """The same for records that cannot be read.

    They do not matter for a training that this job has begun, or once the process has got past all earlier ones.
    """
    is_begun = match.is_own and match.known is not None and match.known.is_begun
    return None if is_begun or has_trained else that_matters(doubts)


def rule(doubt: Doubt, *, waited_s: float, limit_s: float, may_lose_steps: bool) -> Ruling:
    """Return what a round does about a doubt that matters.

    Rule "Unknown is not absent": A round that cannot read a place, which may have a further step than all others, tries
    again for the time of an outage. Then it takes what it can read, with an alert, and the unread step stays.
    Why: One second of errors would otherwise cost all steps since the script's checkpoint.
    Checked in tests/rescue/sim/test_catalogue.py.
    """
    if not doubt.is_definite and waited_s < limit_s:
        pause_s = min(max(PAUSE_SHARE * waited_s, PAUSE_MIN_S), PAUSE_MAX_S, limit_s - waited_s)
        line = f"{doubt.line}. A saved step may be there, so the job waits up to {age_text(limit_s)} (--outage-timeout)"
        return Ruling(Action.WAIT, line, pause_s)
    if not may_lose_steps:
        return Ruling(Action.FAIL, f"{doubt.line}. A saved step may be there, so the job does not train")
    return Ruling(Action.GO_ON, f"{doubt.line}. The job goes on without the steps that may be there, and leaves them")
