"""The arithmetic of plan.py: how many slots fit, what a copy costs, and how often saving pays. Pure."""

from __future__ import annotations

import math
import statistics
from dataclasses import dataclass, replace

from rdzv.rescue.storage.core.retention import Medium

SLOTS = 3  # for each rank: the newest snapshot, the one being copied, and the one being written
SLOTS_MIN = 2  # with one, a torn copy leaves only what storage has
ONE_SLOT_INTERVAL = 5  # steps from one copy to the next, so that most kills come between copies
SLOTS_WITH_PARTNER = 4  # and the one that the partners have
COPIES_WITH_PARTNER = 7  # on a node: those slots, one more for a write, and two copies for another node
SLOTS_MAX = 8  # for a loop with small shards, whose steps may be quicker than a vote
SMALL_BYTES = 16 << 20  # of such a shard
MEMORY_SHARE = 0.5  # of the free memory; a script may gather its whole model for a save
RESERVE_BYTES_MAX = 32 << 30
LOOK_MAX_S = 10.0  # between two looks at the free memory
ALLOCATED_BYTES_A_S = 8e9  # by one worker, at most
WAIT_SHARE = 0.02  # of the time of the steps
FREE_S = 0.01  # a shorter wait is within the noise of a scheduler
TIMED_COPIES = 9  # in a comparison; by chance, all but one are slower in 2 % of them
TRIAL_STEPS = 1000  # from one trial to the next
REST_S = 60.0  # at least, between two writes
WRITE_SHARE = 0.02  # of the time, at most
WRITE_COST = 0.1  # an assumption: the share of its time that a write in the background takes from the training
HOST_LIFE_S = 30 * 86400.0  # an assumption: the mean time until a host dies without notice
RETRY_S = 60.0  # after a write that has failed
RELAY_REST_S = 10.0  # at least, between two writes that go on to the partners
REGROW_S = 30.0  # until a node that lacks slots measures again. The pause doubles each time
REGROW_MAX_S = 3600.0
DAY_S = 86400.0
PROBATION_S = 600.0  # of training without a fault, in which each step is saved
INTERVAL_MAX_S = 300.0  # of the automatic interval
WARM_UP_SAVES = 3  # of a round, before any interval. They check its resume, and time its steps
TIMED_SAVES = 5
LOOKS = 10  # at the clock, in one interval
LOOK_MIN_S = 1.0  # between two of them
STEP_MIN_S = 1e-4


def room_for_slots(free_bytes: int, *, surge_bytes: float) -> float:
    """Return the memory for a node's slots. `surge_bytes`: how much more the script has used at its peak than now. At
    that peak the slots must leave their `reserve`."""
    return max(0, min(MEMORY_SHARE * free_bytes, (free_bytes - surge_bytes) / 1.5))


def slots_wanted(shard_bytes: int, *, is_ahead: bool, has_partner: bool) -> int:
    """Return how many slots a rank has a use for. `is_ahead`: it may copy a step before the vote on the last one."""
    if is_ahead and shard_bytes <= SMALL_BYTES:
        return SLOTS_MAX
    # With one more, a long write to storage does not hold the transfers to the partner up.
    return SLOTS_WITH_PARTNER + 1 if has_partner else SLOTS


def slots_that_fit(
    copy_bytes: int, room_bytes: float, at_most: int, *, has_partner: bool = False, fewest: int = 1
) -> int:
    """Return how many copies of its shards a node keeps. Partners use memory only if all their copies fit too."""
    if has_partner and room_bytes < COPIES_WITH_PARTNER * copy_bytes:
        at_most = min(at_most, SLOTS)
    count = int(min(at_most, room_bytes / max(1, copy_bytes)))
    return count if count >= fewest else 0


def fewest_slots(medium: Medium) -> int:
    return SLOTS_MIN if medium is Medium.SCRATCH else 1


def reserve(slot_bytes: int) -> int:
    """Return the free memory below which a node frees slots of this size. The script allocates on meanwhile."""
    return min(slot_bytes // 2, RESERVE_BYTES_MAX)


def scarce_below(spare_bytes: float, *, is_first: bool) -> float:
    """Return the spare memory, beyond the `reserve`, at which a node that has this much asks for its next write.

    Rule "Scarce memory": The newest snapshot is written when a node has used three quarters of its spare memory, and
    again whenever the rest has halved.
    Why: A leak ends with freed slots. At any rate of growth, the last write then comes shortly before that.
    Checked in tests/rescue/unit/worker/stores/test_scarcity.py.
    """
    return spare_bytes / (4 if is_first else 2)


def look_again_s(spare_bytes: int, workers: int) -> float:
    """Return the time in which the workers of a node cannot allocate this much."""
    return min(LOOK_MAX_S, max(0.005, spare_bytes / (ALLOCATED_BYTES_A_S * workers)))


@dataclass(frozen=True, kw_only=True)
class Pace:
    """The steps from one copy to the next, by the times of whole steps with and without one.

    A copy also slows a step that does not wait for it: they share cores, memory and the GPU's copy engine. If copies
    take long enough to matter, a *trial* leaves out every second one for a while.
    """

    interval: int = 1
    cost_s: float = 0.0  # of a copy, in the last comparison
    step_s: float = 0.0
    long_copies: int = 0
    until_trial: int = 0  # steps
    copied_s: float | None = None  # the time of the step before, if it had a copy
    pairs: tuple[tuple[float, float], ...] = ()  # the cost of a copy, and the time of the next step

    @property
    def is_on_trial(self) -> bool:
        return self.long_copies >= TIMED_COPIES

    def after_step(self, step_s: float, copy_s: float) -> Pace:
        """Return the pace after a step of this length. `copy_s`: the time of its copy; 0: it had none."""
        long_copies = self.long_copies
        if copy_s and self.until_trial <= 0 and not self.is_on_trial:
            is_long = _needed(copy_s, step_s, FREE_S) > 1
            long_copies = max(0, long_copies + (1 if is_long else -1))
        pairs = self.pairs
        if not copy_s and self.copied_s is not None:
            pairs = (*pairs, (self.copied_s - step_s, step_s))
        if len(pairs) == TIMED_COPIES:
            return self._compared(pairs)
        copied_s = step_s if copy_s else None
        return replace(self, long_copies=long_copies, until_trial=self.until_trial - 1, copied_s=copied_s, pairs=pairs)

    def _compared(self, pairs: tuple[tuple[float, float], ...]) -> Pace:
        """The interval grows only if nearly all pairs call for that, and shrinks only by half or more."""
        costs, steps = zip(*sorted(pairs), strict=True)
        cost_s = statistics.median(costs)
        step_s = statistics.median(steps)
        needed = _needed(cost_s, step_s, FREE_S / 2)
        changes = _needed(costs[1], step_s, FREE_S) > self.interval or 2 * needed <= self.interval
        interval = needed if changes else self.interval
        return Pace(interval=interval, cost_s=cost_s, step_s=step_s, until_trial=TRIAL_STEPS)


def _needed(cost_s: float, step_s: float, free_s: float) -> int:
    return 1 if cost_s <= free_s else math.ceil(cost_s / (WAIT_SHARE * max(step_s, STEP_MIN_S)))


def paying_interval_s(cost_s: float, healthy_s: float) -> float:
    """Return Young and Daly's interval for work of this cost, if faults are this far apart. 0: in each step.

    Rule "Saving must pay": The interval is the square root of twice the cost of a saved step times the time between
    faults, and at most five minutes. While that time is under ten minutes, a job saves each step.
    Why: A job that fails once a month loses more by saving each step than by repeating a few minutes.
    Checked in tests/rescue/sim/test_plan.py.
    """
    if healthy_s < PROBATION_S:
        return 0.0
    return min(math.sqrt(2 * cost_s * healthy_s), INTERVAL_MAX_S)


def puts_off_writes(given_s: float | None, healthy_s: float) -> bool:
    """Return whether a trainer whose nodes each have the whole state makes no regular writes, which spares its quota.

    That holds until it has an interval. It still writes once after each fault. The arguments are those of `Interval`.
    """
    return healthy_s < PROBATION_S if given_s is None else not given_s


@dataclass(frozen=True, kw_only=True)
class Interval:
    """The time from one saved step to the next, and the measurements from which it follows."""

    given_s: float | None = 0.0  # by `--rescue-interval`; None: auto; 0: each step is saved
    limit_s: float = math.inf  # of the automatic one, because a write needs a new snapshot
    healthy_s: float = 0.0  # of training since the last fault
    usual_s: float = 0.0  # between the faults before; see `FaultHistory`
    costs_s: tuple[float, ...] = ()  # of the last saved steps
    steps_s: tuple[float, ...] = ()  # the mean time of the steps before each of those

    @property
    def cost_s(self) -> float:
        return statistics.median_low(self.costs_s or (0.0,))

    @property
    def between_faults_s(self) -> float:
        return max(self.healthy_s, self.usual_s)

    @property
    def is_timed(self) -> bool:
        return len(self.steps_s) >= WARM_UP_SAVES

    @property
    def seconds(self) -> float:
        if self.given_s is not None:
            return self.given_s
        return min(paying_interval_s(self.cost_s, self.between_faults_s), self.limit_s)

    @property
    def steps(self) -> int:
        """The same in steps, because the ranks share no clock. Slower steps count sooner than quicker ones."""
        if not self.is_timed:
            return 1
        step_s = max(self.steps_s[-1], statistics.median(self.steps_s), STEP_MIN_S)
        return max(1, int(self.seconds / step_s))

    def steps_to_look(self, passed_s: float, step_s: float) -> int:
        """Return the steps until the ranks next compare their clocks with the interval. 0: it is over."""
        left_s = self.seconds - passed_s
        if left_s <= 0:
            return 0
        return math.ceil(min(left_s, max(LOOK_MIN_S, self.seconds / LOOKS)) / max(step_s, STEP_MIN_S))

    def after_save(self, cost_s: float, step_s: float) -> Interval:
        """Return the interval with the measurements of one more saved step."""
        costs_s = (*self.costs_s, cost_s)[-TIMED_SAVES:]
        return replace(self, costs_s=costs_s, steps_s=(*self.steps_s, step_s)[-TIMED_SAVES:])

    def rest_s(self, delay_s: float) -> float:
        """Return the least time between two transfers or writes, if each holds the steps up for this long."""
        return paying_interval_s(delay_s, self.between_faults_s) if self.given_s is None else 0.0

    def is_over(self, left_s: float) -> bool:
        """Return whether a rest with this time left ends nearer to the present saved step than to the next."""
        return left_s <= (self.seconds / 2 if self.steps > 1 else 0)


def rest_s(took_s: float, nodes: int, *, disk_share: float = 0.0, is_relayed: bool = False) -> float:
    """Return the time from one write to the next: Young and Daly's interval, within the budget of the disk.

    `disk_share`: of its node's own disk that a write takes. A disk gets at most its size in a day, because it wears.
    A write that `is_relayed` counts twice. It is the only cover for a dead host, so only the wear spaces it.
    """
    if is_relayed:
        return max(RELAY_REST_S, 2 * disk_share * DAY_S)
    paying_s = math.sqrt(2 * WRITE_COST * took_s * HOST_LIFE_S / nodes)
    return max(REST_S, took_s / WRITE_SHARE, paying_s, disk_share * DAY_S)
