"""How many slots fit, and how often a copy and a write are made. Pure."""

from __future__ import annotations

import math
import statistics

SLOTS = 3  # for each rank: the newest snapshot, the one being copied, and the one being written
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
SPARED_CHECKPOINTS = 2  # of the size of a snapshot, for which a write leaves room


def room_for_slots(free_bytes: int, *, surge_bytes: float) -> float:
    """Return the memory for a node's slots. `surge_bytes`: how much more the script has used at its peak than now. At
    that peak the slots must leave their `reserve`."""
    return max(0, min(MEMORY_SHARE * free_bytes, (free_bytes - surge_bytes) / 1.5))


def slots_that_fit(copy_bytes: int, room_bytes: float, at_most: int) -> int:
    """Return how many copies of its shards a node keeps. With one, a torn copy would leave nothing."""
    count = int(min(at_most, room_bytes / max(1, copy_bytes)))
    return count if count >= 2 else 0


def reserve(slot_bytes: int) -> int:
    """Return the free memory below which a node frees slots of this size. The script allocates on meanwhile."""
    return min(slot_bytes // 2, RESERVE_BYTES_MAX)


def look_again_s(spare_bytes: int, workers: int) -> float:
    """Return the time in which the workers of a node cannot allocate this much."""
    return min(1.0, max(0.005, spare_bytes / (ALLOCATED_BYTES_A_S * workers)))


class Pacer:
    """Chooses the steps from one copy to the next, by the times of whole steps with and without one.

    A copy also slows a step that does not wait for it: they share cores, memory and the GPU's copy engine. If copies
    take long enough to matter, a trial leaves out every second one for a while. All ranks give it the same times.
    """

    def __init__(self) -> None:
        self.interval = 1
        self.cost_s = self.step_s = 0.0  # of the last comparison
        self._long_copies = self._until_trial = 0
        self._copied_s: float | None = None  # the step before, if it had a copy
        self._pairs: list[tuple[float, float]] = []

    def is_due(self, steps: int) -> bool:
        """Return whether a copy begins this many steps after the last one."""
        return steps >= max(self.interval, 2 if self._long_copies >= TIMED_COPIES else 1)

    def note(self, step_s: float, copy_s: float) -> bool:
        """Add a step, and return whether the interval has changed. `copy_s`: the time of its copy; 0: it had none."""
        before, self._copied_s = self._copied_s, step_s if copy_s else None
        self._until_trial -= 1
        if copy_s and self._until_trial < 0 and self._long_copies < TIMED_COPIES:
            self._long_copies = max(0, self._long_copies + (1 if _needed(copy_s, step_s, FREE_S) > 1 else -1))
        if not copy_s and before is not None:
            self._pairs.append((before - step_s, step_s))
        return len(self._pairs) == TIMED_COPIES and self._compare()

    def _compare(self) -> bool:
        """The interval grows only if nearly all pairs call for that, and shrinks only by half or more."""
        costs, steps = zip(*sorted(self._pairs), strict=True)
        self._pairs, self._long_copies, self._until_trial = [], 0, TRIAL_STEPS
        self.cost_s, self.step_s = statistics.median(costs), statistics.median(steps)
        needed = _needed(self.cost_s, self.step_s, FREE_S / 2)
        if changes := _needed(costs[1], self.step_s, FREE_S) > self.interval or 2 * needed <= self.interval:
            self.interval = needed
        return changes


def _needed(cost_s: float, step_s: float, free_s: float) -> int:
    return 1 if cost_s <= free_s else math.ceil(cost_s / (WAIT_SHARE * max(step_s, 1e-4)))


def rest_s(took_s: float, nodes: int) -> float:
    """Return the time from one write to the next: Young and Daly's interval, within the budget of the disk."""
    return max(REST_S, took_s / WRITE_SHARE, math.sqrt(2 * WRITE_COST * took_s * HOST_LIFE_S / nodes))


def room_needed(snapshot_bytes: int) -> int:
    """Return the free bytes that the folder must have before a write."""
    return (1 + SPARED_CHECKPOINTS) * snapshot_bytes
