"""Take our hooks off for the steps of a gap that are only counted."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from operator import attrgetter

import torch
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from rdzv.page import mine
from rdzv.page.layout import Word
from rdzv.rescue.worker import first_update
from rdzv.rescue.worker.budget import meter
from rdzv.rescue.worker.guards.non_finite import NonFiniteGuard
from rdzv.rescue.worker.guards.reductions import Reductions
from rdzv.rescue.worker.torch_hooks import NO_HOOK, exchanged
from rdzv.state import modules

_HAS_SYNCED = attrgetter("require_forward_param_sync")
_UPDATES = int(Word.UPDATES)


class Gap:
    """A driver opens it between two steps, and may close it at any time. All calls belong to the training thread."""

    def __init__(self) -> None:
        self.is_open = False
        self.steps = 0  # that the driver has counted since `open`
        self.at_open: list[Callable[[ExitStack], object]] = []  # each takes hooks off until the stack closes
        self._taken_off = ExitStack()
        self._place: RemovableHandle | None = None  # of the gap's hook before each update

    def reserve_hook(self, stack: ExitStack) -> None:
        """Call this before the first step. A hook that comes later could make torch.compile compile again."""
        self._place = stack.enter_context(register_optimizer_step_pre_hook(NO_HOOK))
        stack.callback(self.at_open.clear)
        stack.callback(self.close)

    def open(self, optimizers: Iterable[object], reductions: Reductions, guard: NonFiniteGuard) -> None:
        """Take the hooks off.

        Rule "Counted steps": Between two saved steps, a usual batch makes at most 20 calls of ours, for any size of
        model. They keep the count, the data's position, the stop, and what guards the script's saves.
        Why: A healthy job makes hundreds of such steps for each saved one, and each finds our code out of the caches.
        Checked in tests/rescue/unit/worker/test_counted_steps.py.
        """
        assert self._place is not None
        self.is_open = True
        self.steps = 0
        stack = self._taken_off
        for handle in _hooks_of_launcher():
            stack.enter_context(exchanged(handle))
        guard.take_hook_off(stack)
        stack.enter_context(exchanged(self._place, _hook_before_updates(optimizers, reductions, guard)))
        for take_off in self.at_open:
            take_off(stack)

    def close(self) -> None:
        if self.is_open:
            self.is_open = False
            self._taken_off.close()
            meter.present.note_counted_steps(self.steps)


def _hooks_of_launcher() -> list[RemovableHandle]:
    """rdzv.bare.hooks has added these, and may have run under another name."""
    handles = vars(sys.modules[Optimizer.__module__]).get("rdzv_handles", {})
    return [handles[name] for name in ("note_first_update", "note_optimizer_step") if name in handles]


def _hook_before_updates(
    optimizers: Iterable[object], reductions: Reductions, guard: NonFiniteGuard
) -> Callable[..., None]:
    """Return what stands for the launcher's hooks, that of the guard, and `Reductions.note_update`."""
    known = {id(modules.innermost(optimizer)) for optimizer in optimizers}
    has_stepped: set[int] = set()  # of those, in this gap
    wrappers = list(reductions.wrappers)
    page = mine.page()
    uses_gpu = torch.cuda.is_initialized()

    def before_update(optimizer: Optimizer, *_: object) -> None:
        if page is not None:
            page.words[_UPDATES] += 1
        if id(optimizer) not in has_stepped or (uses_gpu and torch.cuda.is_current_stream_capturing()):
            first_update.note_first_update(optimizer)
            guard.follow(optimizer)
            has_stepped.update(known & {id(optimizer)})
        if id(optimizer) in known and not (reductions.has_local_updates or all(map(_HAS_SYNCED, wrappers))):
            reductions.note_update()

    hook: Callable[..., None] = torch.compiler.disable(before_update)
    return hook
