"""The arithmetic of plan.py: how many slots fit, what a copy costs, and how long writes rest. Pure."""

from __future__ import annotations

import math
import statistics
from dataclasses import dataclass, replace

SLOTS = 3  # for each rank: the newest snapshot, the one being copied, and the one being written
SLOTS_MIN = 2  # with one, a torn copy would leave nothing
SLOTS_WITH_PARTNER = 4  # and the one that the partners have
COPIES_WITH_PARTNER = 7  # on a node: those slots, one more for a write, and two copies for another node
SLOTS_MAX = 8  # for a loop with small shards, whose steps may be quicker than a vote
SMALL_BYTES = 16 << 20  # of such a shard
MEMORY_SHARE = 0.5  # of the free memory; a script may gather its whole model for a save
RESERVE_BYTES_MAX = 32 << 30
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


def slots_that_fit(copy_bytes: int, room_bytes: float, at_most: int, *, has_partner: bool = False) -> int:
    """Return how many copies of its shards a node keeps. Partners are used only if all their copies fit too."""
    if has_partner and room_bytes < COPIES_WITH_PARTNER * copy_bytes:
        at_most = min(at_most, SLOTS)
    count = int(min(at_most, room_bytes / max(1, copy_bytes)))
    return count if count >= SLOTS_MIN else 0


def reserve(slot_bytes: int) -> int:
    """Return the free memory below which a node frees slots of this size. The script allocates on meanwhile."""
    return min(slot_bytes // 2, RESERVE_BYTES_MAX)


def look_again_s(spare_bytes: int, workers: int) -> float:
    """Return the time in which the workers of a node cannot allocate this much."""
    return min(1.0, max(0.005, spare_bytes / (ALLOCATED_BYTES_A_S * workers)))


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
    return 1 if cost_s <= free_s else math.ceil(cost_s / (WAIT_SHARE * max(step_s, 1e-4)))


def rest_s(took_s: float, nodes: int) -> float:
    """Return the time from one write to the next: Young and Daly's interval, within the budget of the disk."""
    return max(REST_S, took_s / WRITE_SHARE, math.sqrt(2 * WRITE_COST * took_s * HOST_LIFE_S / nodes))
