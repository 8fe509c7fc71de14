"""Count the steps of a script that may never have heard of this package. rdzv.bare.hooks calls this.

The count has its own words in the page, at COUNTED. Nothing that decides about a job reads them, unless an option asks
for it. A step starts no thread here, waits for no GPU and patches nothing, unless the launcher has a limit for hangs.
"""

from __future__ import annotations

import os
import time
from typing import Final

from rdzv.compat import loaded_torch
from rdzv.page import mine, tally
from rdzv.page.layout import COUNTED, FIRST_STEPS, NO_STEP, Stage, Word

OPTIMIZERS_MAX = 4096  # in one step; a script may make a new optimizer for each update

# plain numbers, because an enum's members take longer to use as an index
_CHANGED_AT: Final = int(Word.CHANGED_AT)
_COUNT: Final = int(Word.COUNT)


def add_step(words: memoryview[int], now: int, number: int = NO_STEP) -> None:
    """Count a step in these words. `now`: by CLOCK_MONOTONIC (ns)."""
    count = words[_COUNT] + 1
    if count == 1:
        words[Word.FIRST_STEP_AT] = now
    else:
        tally.add_time(words, now - words[_CHANGED_AT])
    if count <= FIRST_STEPS:
        words[Word.STAGE] = Stage.FIRST_STEPS if count < FIRST_STEPS else Stage.STEPS
    tally.add_step(words, number, now)
    words[_CHANGED_AT] = now
    words[_COUNT] = count


class _Counter:
    """Counts one step for the updates of all optimizers, of which a script may have several."""

    def __init__(self, page: mine.Page) -> None:
        self._page = page
        self._words = page.words[COUNTED:]
        self._updated: set[int] = set()  # the optimizers of this step

    def note_update(self, optimizer: object) -> None:
        words, updated = self._words, self._updated
        if id(optimizer) in updated or not words[_COUNT] or len(updated) >= OPTIMIZERS_MAX:
            updated.clear()
            if not words[_COUNT]:
                self._begin_round()
            add_step(words, time.monotonic_ns())
        updated.add(id(optimizer))

    def _begin_round(self) -> None:
        self._words[Word.COMPILED] = loaded_torch.compiled_ns()
        if self._page.words[Word.WATCHES_COUNT] and (page := mine.page()) is not None:
            from rdzv.page import evidence, motion

            evidence.prepare(page)
            motion.start(page.words)


_counters: list[_Counter | None] = []  # empty until the first step; None: this process has no page
os.register_at_fork(after_in_child=_counters.clear)  # the child may be another worker


def count_step(optimizer: object = None) -> None:
    """Note that this optimizer has made an update."""
    if not _counters:
        page = mine.open_page()
        _counters.append(None if page is None else _Counter(page))
    if (counter := _counters[0]) is not None:
        counter.note_update(optimizer)


def note_end(error: BaseException | None) -> None:
    """Note that the script has returned, unless it has failed. Its exit may take long."""
    has_returned = error is None or (isinstance(error, SystemExit) and not error.code)
    if has_returned and (page := mine.open_page()) is not None:
        page.words[Word.RETURNED_AT] = time.monotonic_ns()
