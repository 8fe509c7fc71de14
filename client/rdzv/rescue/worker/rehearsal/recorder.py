"""Record the steps after the rescued one."""

from __future__ import annotations

import functools
import os
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from itertools import compress
from pathlib import Path
from typing import Any

import torch
from torch.nn import Module
from torch.optim.optimizer import Optimizer

from rdzv.api.worker import REHEARSAL
from rdzv.compat import frames
from rdzv.rehearsal import reading
from rdzv.rehearsal.records import COMPARED, LoadRecord, Moment
from rdzv.rescue.worker import rehearsal
from rdzv.rescue.worker.budget import meter
from rdzv.rescue.worker.rehearsal import loads
from rdzv.rescue.worker.rehearsal.records import BATCHES, Plan, Take
from rdzv.rescue.worker.stores.slots import reporter
from rdzv.state import exchange, finite

UNFOLLOWED = 30  # updates without the end of a step, until the rehearsal gives up
GAP_STEPS = 16  # within which a gap begins, however slow the steps are
SOON_STEPS, SOON_S = 200, 30.0  # for a checkpoint or an epoch, until the rehearsal does without
INTERVAL_S = 3600.0  # longer than any rehearsal, which ends its gap after a few steps
WAIT_S = 60.0  # for the other ranks, besides the time of the recorded steps. One may have skipped this update


class StepRecorder(reading.Reader):
    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self._events, self._has_trained = set[str](), False
        self._begin()
        self._called: dict[int, Module] = {}  # since the last update
        self._updates = 0  # since the end of the last step
        self._began_at = 0.0  # of the present update, less the time aside until then
        self._loads: list[LoadRecord] = []  # since the last forward pass with gradients
        self._has_evaluated = False  # a pass without gradients has followed them
        loads.watch(folder, self._after_load, self._aside_of_load)
        rehearsal.listeners.append(self._after_step)
        rehearsal.observers.append(self._note)

    def _begin(self) -> None:
        plan = Plan(**reading.read_plan(self._folder))
        self._plan, self._records, self._steps, self._due_at = plan, plan.task == "repeat", 0, 0
        self._take, self._next, self._present = Take(updates=plan.updates), Moment(), Moment()
        self._events.update(plan.seen)
        rehearsal.gaps = rehearsal.Gaps(interval_s=INTERVAL_S if rehearsal.GAP in plan.awaited else 0.0)

    def _note(self, event: str) -> None:
        if self._is_followed() and (self._has_trained or event == rehearsal.RESUME):
            self._events.add(event)
            if event == rehearsal.END and self._plan.awaited:
                self._finish("nothing new")

    def _after_load(self, load: LoadRecord) -> None:
        if self._has_evaluated:
            self._loads, self._has_evaluated = [], False
        self._loads.append(load)

    def _before_forward(self, module: Module, inputs: dict[str, object]) -> None:
        self._has_evaluated = not torch.is_grad_enabled()
        if reading.trains(module, inputs):
            self._called[id(module)] = module
            self._next.loads, self._loads = self._next.loads + self._loads, []
            if self._records and not finite.is_capturing():
                with self._aside():
                    self._next.inputs.append(reading.of_inputs(module, inputs))

    def _before_update(self, optimizer: Optimizer) -> None:
        take, called, self._called, self._has_trained = self._take, list(self._called.values()), {}, True
        if self._plan.task in ("resume", "idle") or finite.is_capturing():
            return
        with self._aside() as now:
            if called:  # otherwise this is another optimizer of the same update, or one that makes its state
                self._updates += 1
                (take.alone_s if self._records else take.followed_s).append(now - self._aside_s - self._began_at)
                self._present, self._next, self._began_at = self._next, Moment(), now - self._aside_s
                self._present.at = now
                for load in self._present.loads:
                    take.note(load, is_earlier=not self._records)
                if self._records or take.early is None:
                    self._read_state(self._present, called)
                if self._records:
                    take.moments.append(self._present)
                elif take.early is None:
                    take.early = self._present
            if self._records:
                self._read_optimizer(self._present, optimizer)
        if len(take.moments) >= COMPARED * take.updates:
            self._finish()
        elif self._updates > UNFOLLOWED and not self._records:
            self._finish("not followed")

    def _after_step(self, step: int | None, keep: Callable[[], bool]) -> None:
        take, plan, made, self._updates = self._take, self._plan, self._updates, 0
        self._steps += bool(made) or self._records
        if plan.task == "resume":
            take.step = step
            self._finish()
        elif plan.task == "repeat" and self._steps == 1:
            take.step = step
            if step is not None and step == plan.step:  # it has replayed the rescued step
                take.moments, self._next, self._called = [], Moment(), {}
        elif plan.task == "rescue" and not self._records and made and self._steps >= plan.after and self._is_due():
            callers = " ".join(f"{frames.module_of(it)}:{frames.function_of(it)}" for it in frames.stack())
            take.style = "point" if ":rescue_point" in callers else "loop" if ".drivers.loop." in callers else "trainer"
            take.spent = replace(meter.present.spent)
            with self._aside() as now:
                take.step, take.updates, self._records, self._called = step, made, keep(), {}
                take.save_s, take.handles = time.monotonic() - now, list(rehearsal.handles)
                take.setup = next(iter(reporter.stated), None)
            if not self._records:
                self._finish("not saved")

    def _is_due(self) -> bool:
        """Return whether all ranks keep this step. They wait for an event, and then for loader processes that have no
        state to lose yet."""
        take, events = self._take, (rehearsal.CHECKPOINT, rehearsal.EPOCH, rehearsal.GAP)
        is_late = self._steps >= SOON_STEPS or sum(take.followed_s[1:]) >= SOON_S
        if rehearsal.GAP in self._plan.awaited and self._steps < GAP_STEPS:
            is_late = False
        is_early = is_too_early(self._present.loads, self._steps - (self._due_at or self._steps))
        votes = [is_early or rehearsal.gaps.is_unread, is_late]
        found = torch.tensor([*votes, *(it in self._events for it in events)], dtype=torch.int64)
        if exchange.size() > 1:
            with self._aside():
                torch.distributed.all_reduce(found := found.to(exchange.group_device()))
        waits, is_late, *have_passed = found.tolist()
        take.passed = set(compress(events, have_passed))
        if self._plan.awaited and take.passed.isdisjoint(self._plan.awaited):
            if is_late:
                self._finish("nothing new")
            return False
        self._due_at = self._due_at or self._steps
        rehearsal.gaps.must_end = True
        return not waits

    def _aside_of_load(self) -> AbstractContextManager[object]:
        """A loader's process must not use CUDA, and another thread must not stop the clock of the step."""
        return self._aside() if self._is_followed() else nullcontext()

    def _finish(self, problem: Any = "") -> None:
        """Hand the record in, and wait for the next plan."""
        take = self._take
        take.spent = replace(meter.present.spent) if problem else take.spent
        take.problem, take.events = problem, self._events
        took_s = time.monotonic() - take.moments[0].at if take.moments else 0.0
        self._hand_in(take, self._plan, WAIT_S + 2 * took_s)
        self._begin()


def is_too_early(of_step: list[LoadRecord], waited: int) -> bool:
    """Return whether processes that have loaded for this step are too new, or end before the next step.

    In a short epoch, the compared steps are its last ones. `waited`: the steps since --rehearse-after. They are
    limited, because an epoch may end at any batch.
    """
    for it in {it.loader: it for it in of_step}.values():
        wanted, per_step = BATCHES * it.processes, sum(other.loader == it.loader for other in of_step)
        is_inside = min(wanted, it.last - COMPARED * per_step) <= it.number < it.last
        if not is_inside and it.last > max(it.processes, per_step) and waited <= 2 * wanted:
            return True
    return False


_recorder = functools.cache(StepRecorder)


def begin_recording(stock: Callable[..., None], *args: object, **named: object) -> None:
    """Stands for `__init__` of each optimizer and loader; see rdzv.bare.hooks."""
    _recorder(Path(os.environ[REHEARSAL]))
    stock(*args, **named)
