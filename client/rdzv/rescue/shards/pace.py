"""How many slots fit, and how often a copy and a write are made. Pure."""

from __future__ import annotations

import math

SLOTS = 3  # for each rank: the newest snapshot, the one being copied, and the one being written
MEMORY_SHARE = 0.5  # of the free memory; a script may gather its whole model for a save
RESERVE_BYTES_MAX = 32 << 30
ALLOCATED_BYTES_A_S = 8e9  # by one worker, at most
WAIT_SHARE = 0.02  # of the time of the steps
FREE_S = 0.01  # a shorter wait is within the noise of a scheduler
TIMED_COPIES = 9  # their median counts, because the first copy into a slot also allocates it
REST_S = 1.0  # at least, between two writes
REST_FACTOR = 3  # so writes use the folder for a quarter of the time
RETRY_S = 60.0  # after a write that has failed
SPARED_CHECKPOINTS = 2  # of the size of a snapshot, for which a write leaves room


def slots_that_fit(shard_bytes: int, workers: int, free_bytes: int) -> int:
    """Return the number of slots for each of the `workers` of a node. With one, a torn copy would leave nothing."""
    count = min(SLOTS, int(MEMORY_SHARE * free_bytes) // max(1, shard_bytes * workers))
    return count if count >= 2 else 0


def reserve(slot_bytes: int) -> int:
    """Return the free memory below which a node frees slots of this size. The script allocates on meanwhile."""
    return min(slot_bytes // 2, RESERVE_BYTES_MAX)


def look_again_s(spare_bytes: int, workers: int) -> float:
    """Return the time in which the workers of a node cannot allocate this much."""
    return min(1.0, max(0.005, spare_bytes / (ALLOCATED_BYTES_A_S * workers)))


def interval(present: int, wait_s: float, step_s: float) -> int:
    """Return the steps from one copy to the next. `wait_s`: what a copy costs the training thread. `step_s`: the time
    of a step without that. The interval shrinks only by half or more, so that noise does not change it."""
    is_free = wait_s <= (FREE_S if present == 1 else FREE_S / 2)
    needed = 1 if is_free else math.ceil(wait_s / (WAIT_SHARE * max(step_s, 1e-4)))
    return needed if needed > present or 2 * needed <= present else present


def rest_s(took_s: float, *, has_failed: bool) -> float:
    """Return the pause after a write to the folder."""
    return max(RETRY_S if has_failed else REST_S, REST_FACTOR * took_s)


def room_needed(snapshot_bytes: int) -> int:
    """Return the free bytes that the folder must have before a write."""
    return (1 + SPARED_CHECKPOINTS) * snapshot_bytes
