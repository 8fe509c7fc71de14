"""Count the steps of a script that may never have heard of this package. rdzv.bare.hooks calls this.

The count has its own words in the page, at COUNTED. Nothing that decides about a job reads them, unless an option asks
for it. Without a limit for hangs, a step patches nothing, and starts a thread only on GPUs. No step waits for a
GPU; see rdzv.page.transfers.
"""

from __future__ import annotations

import importlib
import os
import sys
import time
from types import ModuleType
from typing import Final

from rdzv.compat import library_private, loaded_torch
from rdzv.page import mine, optimizers, saves, sigterm, tally, transfers, weights
from rdzv.page.layout import COUNTED, FIRST_STEPS, NO_STEP, OPTIMIZERS_MAX, Stage, Word, optimizer_words

UPDATES_MAX = 4096  # in one step; a script may make a new optimizer for each update
LOOK_NS = 10_000_000_000  # between two looks at the weights and at the handler of SIGTERM

# plain numbers, because an enum's members take longer to use as an index
_CHANGED_AT: Final = int(Word.CHANGED_AT)
_COUNT: Final = int(Word.COUNT)
_HAS_WRITTEN: Final = int(Word.HAS_WRITTEN)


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
        self.page = page
        self.misses_updates = False  # torch.compile has traced one
        self._words = page.words[COUNTED:]
        self._updated: set[int] = set()  # the optimizers of this step
        self._engine_update = (0, 0)  # the id of the last engine, and its count of steps
        self._own: dict[int, optimizers.OwnCount] = {}  # by the id of the optimizer, or of its engine
        self._weights = weights.Watch(page.words)
        self._look_at = 0
        self._looks = False  # in this step

    def note_update(self, optimizer: object) -> bool:
        """Return False if this call only continues the last update. ZeRO makes one for each group of parameters."""
        owner = optimizer
        if (engine := library_private.updating_engine()) is not None:
            before = self._engine_update
            self._engine_update = (id(engine), engine.global_steps)
            if before == self._engine_update:
                return False
            owner = engine
        words, updated = self._words, self._updated
        if id(owner) in updated or not words[_COUNT] or len(updated) >= UPDATES_MAX:
            updated.clear()
            self._begin_step()
        updated.add(id(owner))
        self._read(owner, optimizer)
        if self.page.words[_HAS_WRITTEN]:
            saves.after_step(self.page)
        return True

    def _read(self, owner: object, optimizer: object) -> None:
        """Read the optimizer's own count and its weights, as far as that is due."""
        is_captured = transfers.is_captured()
        if not is_captured:
            if optimizers.COUNTS.pending:
                optimizers.COUNTS.poll()
            if self._weights.results.pending:
                self._weights.results.poll()
        own = self._own.get(id(owner))
        if own is None and len(self._own) < OPTIMIZERS_MAX:
            own = self._own[id(owner)] = optimizers.OwnCount(optimizer_words(self.page.words, len(self._own)))
            if not is_captured:
                self._weights.warm_up(optimizer)
        if own is not None:
            own.note_update(owner, optimizer, self._words[_COUNT], is_captured=is_captured)
        if self._looks and not is_captured and len(self._updated) <= OPTIMIZERS_MAX:
            self._weights.look(optimizer)

    def _begin_step(self) -> None:
        now = time.monotonic_ns()
        if not self._words[_COUNT]:
            self._begin_round()
            self._look_at = now + LOOK_NS
        add_step(self._words, now)
        self._looks = now >= self._look_at
        if self._looks:
            self._look_at = now + LOOK_NS
        if self._looks or self._words[_COUNT] <= FIRST_STEPS:
            self.page.words[Word.HAS_OWN_HANDLER] = sigterm.has_own_handler()

    def _begin_round(self) -> None:
        self._words[Word.COMPILED] = loaded_torch.compiled_ns()
        self._own.clear()
        optimizers.COUNTS.pending.clear()
        if self.page.words[Word.WATCHES_COUNT] and (page := mine.page()) is not None:
            from rdzv.page import evidence, motion

            page.words[Word.MAY_REPORT] = _script_has_rdzv()
            evidence.prepare(page)
            motion.start(page.words)
        elif not self.page.words[Word.EVIDENCE] and _has_peers_on_gpus():
            from rdzv.page import recorder

            recorder.serve(self.page)  # nothing else shows that collectives of NCCL finish


def _has_peers_on_gpus() -> bool:
    return os.environ.get("WORLD_SIZE", "1") != "1" and transfers.uses_cuda()


def _script_has_rdzv() -> bool:
    """Return whether other code than our hooks has imported this package."""
    package = sys.modules["rdzv"]
    others = (module for name, module in list(sys.modules.items()) if name.partition(".")[0] != "rdzv")
    plain = (module for module in others if type(module) is ModuleType)  # a lazy module would be loaded
    has_reporting = _REPORTING in sys.modules and _REPORTING not in _imported_by_hooks
    return has_reporting or any(vars(module).get("rdzv") is package for module in plain)


def import_for_hook(name: str) -> ModuleType:
    """Import a module of ours, which must not look like an import by the script."""
    if _REPORTING not in sys.modules:
        _imported_by_hooks.add(_REPORTING)
    return importlib.import_module(name)


_REPORTING = "rdzv.api.reporting"
_imported_by_hooks: set[str] = set()
_counters: list[_Counter | None] = []  # empty until the first step; None: this process has no page
os.register_at_fork(after_in_child=_counters.clear)  # the child may be another worker


def _counter() -> _Counter | None:
    if not _counters:
        page = mine.open_page()
        _counters.append(None if page is None else _Counter(page))
    return _counters[0]


def count_step(optimizer: object = None) -> bool:
    """Note that this optimizer has made an update. Return False if the call only continues the last one."""
    counter = _counter()
    return counter is None or counter.note_update(optimizer)


def note_optimizer(_optimizer: object = None) -> None:
    """Note that the script has made an optimizer. From now on, a first step is expected."""
    if (counter := _counter()) is not None and not counter.misses_updates:
        counter.page.words[Word.HAS_OPTIMIZER] = 1


def note_traced_update(_optimizer: object = None) -> None:
    """Note that torch.compile has traced an update. The script may now train without a counted step, so none is due."""
    if (counter := _counter()) is not None:
        counter.misses_updates = True
        counter.page.words[Word.HAS_OPTIMIZER] = 0


def note_end(error: BaseException | None) -> None:
    """Note that the script has returned, unless it has failed. Its exit may take long."""
    has_returned = error is None or (isinstance(error, SystemExit) and not error.code)
    if has_returned and (page := mine.open_page()) is not None:
        page.words[Word.RETURNED_AT] = time.monotonic_ns()
