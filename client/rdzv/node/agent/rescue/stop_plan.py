"""What a node saves before its deadline: the snapshot at hand, the step under way, or both. Pure.

The launcher asks again and again during a stop, so a step that takes longer than measured changes the plan.
rdzv.rescue.node.stop runs it.
"""

from __future__ import annotations

import enum
import math

from msgspec import Struct

STEP_S = 10.0  # after a bare SIGTERM, for a step or an evaluation whose end is not in sight
SOON_S = 2.0  # a step that ends within this time is worth no write of the one before
END_S = 3.0  # to hold and end the workers
END_SHARE = 0.1  # of a short notice, at most
MARGIN = 1.25  # of measured times


class Choice(enum.Enum):
    AT_HAND = "end the workers, and write the snapshot at hand"
    STEP = "wait for the step under way, and write that"
    BOTH = "write the snapshot at hand beside the step under way"


class StopSituation(Struct, frozen=True, kw_only=True):
    """The input of `decide`: the deadline of a stop, and the measured times of a step, a copy and a write on this node.
    Times are in seconds."""

    notice_s: float  # from the notice to the deadline
    waited_s: float  # since the notice
    step_s: float  # these three are measured
    copy_s: float
    write_s: float
    stepped_s: float  # since the step under way began
    settled_s: float  # since the notice, or since the newest snapshot if that came later
    is_bare: bool = False  # the deadline is assumed, because there was only a SIGTERM
    has_snapshot: bool = True
    is_safe: bool = False  # storage has all of the snapshot at hand
    is_further_step: bool = False  # the one under way has begun after the agreed stop
    has_stopped: bool = False  # the workers are at the agreed stop, where the script may save
    has_handlers: bool = False  # the script waits for the signal, and needs time for its own save
    is_cut_off: bool = False  # no daemon answers, so no stop can be agreed

    @property
    def end_s(self) -> float:
        return min(END_S, END_SHARE * self.notice_s)

    @property
    def rest_s(self) -> float:
        """The seconds until the step under way is finished and copied into a snapshot."""
        return max(0.0, self.step_s - self.stepped_s) + self.copy_s

    @property
    def latest_s(self) -> float:
        """The latest time after the notice at which the workers can be stopped, so that the snapshot can still be
        written before the deadline. Infinite: there is no snapshot, or its write fits in no case."""
        if not self.has_snapshot or self.write_s > self.notice_s:  # haste would gain nothing
            return math.inf
        latest_s = self.notice_s - MARGIN * self.write_s - self.end_s
        if self.step_s + self.copy_s < SOON_S:  # such a step may use the margin
            return max(latest_s, min(SOON_S, self.notice_s - self.write_s - self.end_s))
        return latest_s


class SavePlan(Struct, frozen=True, kw_only=True):
    choice: Choice
    holds: bool  # the workers get no more time to reach the agreed stop
    may_write: bool  # the snapshot at hand can be written beside the workers, and delays no later write
    must_write: bool  # the newest snapshot cannot wait for their end
    allows_further_step: bool  # for a trainer that has not read the agreed one


def decide(now: StopSituation) -> SavePlan:
    """Return whether a node with a deadline waits for the step under way, writes the snapshot that it has, or does
    both. It always writes its newest snapshot once its workers have ended.

    Rule "Safe first": A stop waits for a step only while the snapshot at hand could still be written afterwards. It
    begins a further step only if that fits, or if that snapshot is safe and the deadline is only assumed.
    Why: A kill in the last step would lose all steps since the last background write.
    Checked in tests/daemon/sim/test_stop_plan.py.

    Example: the notice is 30 s, a write takes 15 s, and the step needs 25 s more. The node ends its workers now, and
    writes the snapshot that it has.
    """
    choice = _choose(now)
    is_worth_it = max(now.rest_s, now.settled_s) >= SOON_S
    further_s = MARGIN * max(now.step_s, now.stepped_s) + now.copy_s
    is_over = choice is Choice.AT_HAND or now.waited_s >= _patience_s(now)
    return SavePlan(
        choice=choice,
        holds=is_over and not now.has_stopped,
        may_write=choice is Choice.BOTH and is_worth_it and not now.has_stopped,
        must_write=now.waited_s >= max(0.0, now.latest_s) + now.end_s / 2,
        allows_further_step=now.waited_s + further_s <= now.latest_s or (now.is_safe and now.is_bare),
    )


def _choose(now: StopSituation) -> Choice:
    if now.is_cut_off and now.has_snapshot:
        return Choice.AT_HAND
    if now.is_safe or now.latest_s == math.inf:
        return Choice.STEP
    if now.waited_s + MARGIN * now.write_s <= now.latest_s:
        return Choice.BOTH
    return Choice.STEP if now.waited_s + now.rest_s <= now.latest_s else Choice.AT_HAND


def _patience_s(now: StopSituation) -> float:
    """Return how many seconds after the notice of a stop the node waits for its workers to reach the agreed stop,
    before it ends them and writes the snapshot that it has."""
    if not now.is_bare or (now.is_further_step and not now.is_safe):
        return now.latest_s
    if now.is_further_step:
        return math.inf
    began_s = now.waited_s - now.stepped_s
    fits = began_s + now.step_s + now.copy_s <= min(now.latest_s, now.notice_s)
    is_in_sight = began_s <= 0 and fits and not now.has_handlers
    expected_s = began_s + MARGIN * now.step_s + now.copy_s if is_in_sight else 0.0
    return min(max(STEP_S, expected_s), now.latest_s)
