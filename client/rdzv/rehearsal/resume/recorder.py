"""Record the steps after a save, and the first ones after the restart. rdzv.bare.hooks calls this.

Often one rank saves alone. It notes that in torch's store before its next backward pass, and the others look there
before their next update. So all ranks stop at the same step, without a collective of ours.
"""

from __future__ import annotations

import functools
import os
import signal
import threading
import time
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch.distributed as dist
from torch.nn import Module
from torch.optim.optimizer import Optimizer

from rdzv.api.checkpoints import observer
from rdzv.api.worker import REHEARSAL
from rdzv.compat import loader_private, torch_private
from rdzv.compat.swallowed import suppress
from rdzv.page import mine
from rdzv.page.layout import mark_of
from rdzv.rehearsal import reading
from rdzv.rehearsal.census import census
from rdzv.rehearsal.records import COMPARED
from rdzv.rehearsal.resume import protection
from rdzv.rehearsal.resume.records import Place, Plan, Step, Take
from rdzv.state import finite, generators, modules

PATIENCE = 2 * COMPARED  # steps, after which a script that saves more often than that is compared in fewer ones
WAIT_S = 1800.0  # for the other ranks, and for a save in the background


class SaveRecorder(reading.Reader):
    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self._page, self._take = mine.open_page(), Take()
        self._updates, self._first_mark = 0, 0
        self._has_saved = False  # in another thread, since the last update
        self._called: dict[int, Module] = {}  # since the last update
        self._updated: set[int] = set()  # the optimizers of the present update
        self._fresh: set[int] = set()  # the iterations that have begun since then
        self._place: Place | None = None
        self._next, self._present = Step(), Step()
        self._random, self._is_training = generators.read(), False
        self._begin()
        observer.before_saves[__name__] = self._before_save
        loader_private.after_each_batch(self._after_batch)

    def _begin(self) -> None:
        self._plan = Plan(**reading.read_plan(self._folder))
        self._take = Take(early=self._take.early)
        self._saves: list[int] = []  # the marks of those that all ranks know
        self._widest = 0  # the most steps that have followed one of them
        while self._plan.task == "idle":  # a handler of the script would save again, or delay the restart
            with suppress(ValueError):
                signal.signal(signal.SIGTERM, signal.SIG_DFL)
            time.sleep(WAIT_S)

    def _mark(self) -> int:
        return 0 if self._page is None else mark_of(self._page.words)

    def _before_save(self) -> None:
        if self._plan.task == "save" and self._updates and self._mark() >= self._plan.first:
            if threading.get_ident() == self._thread[1]:
                self._share_save()
            else:
                self._has_saved = True

    def _share_save(self) -> None:
        self._next.follows_save = True
        self._count_saves(1)

    def _count_saves(self, more: int) -> int:
        """Return how many saves any rank has shared since the last update."""
        if not dist.is_available() or not dist.is_initialized():
            return self._next.follows_save
        return int(torch_private.default_store().add(f"rdzv/rehearsal/{self._updates}", more))

    def _after_batch(self, batches: Any, indexes: object, epoch: int | None) -> None:
        if (number := loader_private.yielded(batches)) == 1:
            self._fresh.add(id(batches))
        samples = "" if indexes is None else str(zlib.crc32(ascii(census([("", indexes)])).encode()))
        is_fresh, has_workers = id(batches) in self._fresh, bool(loader_private.process_ids(batches))
        self._place = Place(samples=samples, number=number, begins_epoch=is_fresh, epoch=epoch, has_workers=has_workers)

    def _has_drawn(self) -> bool:
        before, self._random = self._random, generators.read()
        return before != self._random

    def _before_forward(self, module: Module, inputs: dict[str, object]) -> None:
        self._is_training = reading.trains(module, inputs) and not finite.is_capturing()
        if self._is_training:
            step, has_drawn = self._next, self._has_drawn()
            if self._called:
                step.draws_after |= has_drawn
            else:
                step.draws_before, step.began_at = has_drawn, time.monotonic()
            self._called[id(module)], step.place = module, self._place
            with torch_private.without_dispatch_modes():  # a save of another rank shows only later
                step.inputs.append(reading.of_inputs(module, inputs))

    def _after_forward(self) -> None:
        if self._is_training:
            self._next.draws_inside |= self._has_drawn()

    def _before_update(self, optimizer: Optimizer) -> None:
        called, self._called = list(self._called.values()), {}
        if finite.is_capturing() or not (called or self._updates or _has_gradients(optimizer)):
            return  # torch.distributed.checkpoint makes the state of an optimizer with an empty update
        if called or id(optimizer) in self._updated or not self._updates:
            self._begin_update(called)
        self._updated.add(id(optimizer))
        if self._take.steps and self._take.steps[-1] is self._present:
            with self._aside():
                self._read_optimizer(self._present, optimizer)
            self._present.updated |= {id(it): self._names.get(id(it), "") for it in modules.optimized([optimizer])}
        if self._is_complete(self._present.mark):
            self._take.moments = [*self._take.steps]
            self._hand_in(self._take, self._plan, WAIT_S)
            self._begin()

    def _begin_update(self, called: list[Module]) -> None:
        take, plan, step = self._take, self._plan, self._next
        if plan.task == "repeat" and not self._updates:
            self._first_mark = self._mark()
        step.mark, step.at = self._mark() - self._first_mark, time.monotonic()
        step.draws_after |= self._has_drawn()
        step.place = step.place if called else self._place
        if plan.task == "save" and self._count_saves(0):
            self._saves.append(step.mark)
            step.follows_save = True
        self._updates += 1
        self._present, self._next, self._updated, self._fresh = step, Step(), set(), set()
        if self._has_saved:  # the other ranks may have looked already
            self._has_saved, step.follows_save = False, True
            self._share_save()
        is_recorded = step.mark >= plan.first if plan.task == "repeat" else step.follows_save or bool(take.steps)
        if is_recorded or take.early is None:
            with self._aside():
                self._read_state(step, called)
        if take.early is None:
            take.early = step
            protection.note_training()
        if is_recorded:
            take.steps.append(step)

    def _is_complete(self, mark: int) -> bool:
        if self._plan.task == "repeat":
            return mark >= self._plan.last
        if not self._saves:
            return False
        steps = 1 + mark - self._saves[-1]
        self._widest = max(self._widest, steps)
        return steps >= COMPARED or (mark - self._saves[0] >= PATIENCE and steps == self._widest)


def _has_gradients(optimizer: Optimizer) -> bool:
    return any(it.grad is not None and bool(it.grad.ne(0).sum()) for it in modules.optimized([optimizer]))


_recorder = functools.cache(SaveRecorder)


def begin_recording(stock: Callable[..., None], *args: object, **named: object) -> None:
    """Stands for `__init__` of each optimizer and loader."""
    _recorder(Path(os.environ[REHEARSAL]))
    stock(*args, **named)
