"""Add up this worker's time in steps and in phases, for the goodput of its job. rdzv.api.reporting calls this.

The tally begins at the end of the first step of a round. It is in the page, so the launcher has it after the worker's
death. The mark is written before the sums, and read after them, so that a reader never counts a time twice.
"""

from __future__ import annotations

from typing import Final

from rdzv.page.layout import CHECKPOINT, RESCUE, STEPS, WAITS, Word

# A step is stalled if it takes this many times the usual time, and STALL_NS more. Only the usual time is then work.
STALL_RATIO = 5
STALL_NS = 1_000_000_000
EARLY_STEPS = 3  # if one of these is much quicker than those before, they had other work, such as compilation
CHECKPOINT_MIN_NS = 100_000_000  # a trainer also enters that phase to decide against a checkpoint
USUAL_STEPS = 8  # the usual time is a moving average of about this many steps

# plain numbers, because an enum's members take longer to use as an index
_MARK_AT: Final = int(Word.MARK_AT)
_MARK_SUM: Final = int(Word.MARK_SUM)
_IN_STEPS: Final = int(Word.IN_STEPS)
_IN_THIS_STEP: Final = int(Word.IN_THIS_STEP)
_USUAL: Final = int(Word.USUAL)
_INTERVALS: Final = int(Word.INTERVALS)
_ADVANCED: Final = int(Word.ADVANCED)
_LAST_STEP: Final = int(Word.LAST_STEP)
_TIMED: Final = int(Word.TIMED)
_TIMES: Final = int(Word.STEP_TIMES)


def add_time(words: memoryview[int], took_ns: int) -> None:
    """Add the time of a step to the ring of the last ones."""
    count = words[_TIMED]
    words[_TIMES + count % STEPS] = took_ns
    words[_TIMED] = count + 1


def add_step(words: memoryview[int], step: int, now: int) -> None:
    """Add the time since the last step. `step`: its number, or NO_STEP. A phase that contains steps is training."""
    mark, last = words[_MARK_AT], words[_LAST_STEP]
    if step == last >= 0 and words[_MARK_SUM]:
        return  # a sign of life in a phase
    words[_MARK_AT], words[_MARK_SUM], words[_LAST_STEP] = now, 0, step
    if not mark:
        words[Word.FIRST_STEP], words[Word.TALLY_AT] = step, now
        return
    took, usual, count = now - mark + words[_IN_THIS_STEP], words[_USUAL], words[_INTERVALS] + 1
    limit = STALL_RATIO * usual + STALL_NS
    if took > limit and count > 1:
        words[_IN_STEPS] += usual
        took = limit  # if such steps go on, they soon become the usual ones
    else:
        words[_IN_STEPS] += took
    if 1 < count <= EARLY_STEPS and usual > STALL_RATIO * took + STALL_NS:
        excess, usual = max(0, words[_IN_STEPS] - count * took), took
        words[_IN_STEPS] -= excess
        words[Word.IN_PHASES] += excess
    words[_USUAL] = usual + (took - usual) // (count if count < USUAL_STEPS else USUAL_STEPS)
    words[_IN_THIS_STEP], words[_INTERVALS] = 0, count
    words[_ADVANCED] += step - last if step >= last else 1  # a second training counts from the start


def turn_to(words: memoryview[int], phase: str | None, now: int) -> None:
    """Add the time from now on to a phase with this name. None: to the next step."""
    mark, before = words[_MARK_AT], words[_MARK_SUM]
    if mark:
        after = 0 if phase in (None, WAITS) else Word.IN_RESCUES if phase == RESCUE else Word.IN_PHASES
        words[_MARK_AT], words[_MARK_SUM] = now, after
        words[before or _IN_THIS_STEP] += now - mark
        if before and words[Word.IS_IN_CHECKPOINT]:
            words[Word.IN_CHECKPOINTS] += now - mark
            words[Word.CHECKPOINTS] += now - mark > CHECKPOINT_MIN_NS
        words[Word.IS_IN_CHECKPOINT] = phase == CHECKPOINT


def add_pause(words: memoryview[int], now: int) -> None:
    """Add the time between two trainings to the phases."""
    if words[_MARK_AT]:
        words[_MARK_SUM] = words[_MARK_SUM] or Word.IN_PHASES
        turn_to(words, None, now)
