"""Record the steps after the rescued one, through torch's own hooks. The launcher compares the records."""

from __future__ import annotations

import functools
import inspect
import json
import os
import pickle
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from typing import Any, NoReturn, TypeVar

import torch
from torch.nn import Module
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook
from torch.utils._python_dispatch import _disable_current_modes

from rdzv import reporting
from rdzv.rescue import rehearsal
from rdzv.rescue.rehearsal import loads
from rdzv.rescue.rehearsal.census import census, variables
from rdzv.rescue.rehearsal.records import BATCHES, COMPARED, PLAN, RELEASE, LoadRecord, Moment, Take
from rdzv.state import exchange, generators, modules, tensors, updates
from rdzv.worker import REHEARSAL

T = TypeVar("T")

UNFOLLOWED = 30  # updates without the end of a step, until the rehearsal gives up
WAIT_S = 60.0  # for the other ranks, besides the time of the recorded steps. One may have skipped this update


class StepRecorder:
    """The only one of its process. It ends the process when its record is complete."""

    def __init__(self, folder: Path) -> None:
        self._folder, self._plan = folder, json.loads((folder / PLAN).read_text())
        self._take, self._next, self._present = Take(updates=self._plan["updates"]), Moment(), Moment()
        self._records: bool = self._plan["resumes"]
        self._called: dict[int, Module] = {}  # since the last update
        self._names: dict[int, str] = {}  # by id, at the last update
        self._steps = self._updates = 0  # the second one since the end of the last step
        self._began_at, self._thread = 0.0, (os.getpid(), threading.get_ident())
        self._loads: list[LoadRecord] = []  # since the last forward pass with gradients
        self._has_evaluated = False  # a pass without gradients has followed them
        loads.watch(folder, self._after_load, self._aside_of_load)
        rehearsal.listeners.append(self._after_step)
        stock = Module.__call__

        def call(module: Module, /, *args: object, **named: object) -> object:
            """torch's global hook gets no keywords, and torch.compile would meet it in each layer."""
            if torch.compiler.is_compiling() or self._thread != (os.getpid(), threading.get_ident()):
                return stock(module, *args, **named)
            if Module.__call__ is stock:  # an inner layer, whose class has a wrapper around this function
                return stock(module, *args, **named)
            self._before_forward(module, {f"argument {at}": it for at, it in enumerate(args, 1)} | named)
            Module.__call__ = stock
            try:
                return stock(module, *args, **named)
            finally:
                Module.__call__ = call

        def before_step(optimizer: Optimizer, args: tuple[Any, ...], options: dict[str, Any]) -> object:
            return updates.before_step(lambda: self._before_update(optimizer), optimizer, args, options)

        Module.__call__ = call
        register_optimizer_step_pre_hook(torch.compiler.disable(before_step))

    def _after_load(self, load: LoadRecord) -> None:
        if self._has_evaluated:
            self._loads, self._has_evaluated = [], False
        self._loads.append(load)

    def _before_forward(self, module: Module, inputs: dict[str, object]) -> None:
        """A module without weights counts if it is a loss, and not if it prepares samples."""
        is_loss = any(it.requires_grad for it in tensors.leaves(inputs))
        self._has_evaluated = not torch.is_grad_enabled()
        if torch.is_grad_enabled() and (is_loss or next(module.parameters(), None) is not None):
            self._called[id(module)] = module
            self._next.loads, self._loads = self._next.loads + self._loads, []
            if self._records:
                with self._aside():
                    computed = {id(it): "" for it in tensors.leaves(inputs) if it.grad_fn is not None}
                    named = ((f"{_kind(module)}.forward(), {name}", it) for name, it in inputs.items())
                    self._next.inputs.append(census(named, computed))

    def _before_update(self, optimizer: Optimizer) -> None:
        take, called, self._called = self._take, list(self._called.values()), {}
        with self._aside() as now:
            if called:  # otherwise this is another optimizer of the same update, or one that makes its state
                self._updates += 1
                (take.alone_s if self._records else take.followed_s).append(now - self._began_at)
                self._present, self._next, self._began_at = self._next, Moment(), now
                self._present.at = now
                for load in self._present.loads:
                    take.note(load, is_earlier=not self._records)
                if self._records:
                    take.moments.append(self._read(called))
                elif take.early is None:
                    take.early = self._read(called)
            if self._records:
                self._read_optimizer(optimizer)
        if len(take.moments) >= COMPARED * take.updates:
            self._finish()
        if self._updates > UNFOLLOWED and not self._records:
            take.problem = "not followed"
            self._finish()

    def _read(self, called: list[Module]) -> Moment:
        moment, self._names = self._present, {}
        owners = {self._new_owner(it): _inner(it) for it in called}
        for owner, module in owners.items():
            moment.weights |= census(module.named_parameters(owner), self._names)
            moment.buffers |= census(module.named_buffers(owner), self._names)
        moment.random, moment.variables = census(generators.read().items()), census(variables(), self._names)
        moment.owners = {owner: self._names.get(id(it), "") for owner, it in owners.items()}
        return moment

    def _read_optimizer(self, optimizer: Optimizer) -> None:
        moment, owner, weights = self._present, self._new_owner(optimizer), modules.optimized([optimizer])
        groups = [{**it, "params": None} for it in optimizer.param_groups]
        others = [None if self._names.get(id(it)) in moment.weights else it for it in weights]  # such as copies in fp32
        state = {"param_groups": groups, "state": [optimizer.state.get(it) for it in weights], "params": others}
        for name, part in state.items():  # one by one, because a load need not keep which objects are shared
            for at, it in enumerate(part):
                moment.optimizer |= census([(f"{owner}.{name}[{at}]", it)])
        moment.gradients |= census((f"{owner}.params[{at}].grad", it.grad) for at, it in enumerate(weights))

    def _new_owner(self, value: object) -> str:
        kind, owners = _kind(value), self._present.owners
        owners[name := f"{kind}#{len(owners)}" if kind in owners else kind] = self._names.get(id(value), "")
        return name

    def _after_step(self, step: int | None, keep: Callable[[], bool]) -> None:
        take, made, self._updates = self._take, self._updates, 0
        self._steps += bool(made) or self._records
        if self._plan["resumes"] and self._steps == 1:
            take.step = step
            if step is not None and step == self._plan["step"]:  # it has replayed the rescued step
                take.moments, self._next, self._called = [], Moment(), {}
        elif not self._records and made and self._steps >= self._plan["after"] and not self._waits_for_loaders():
            callers = " ".join(f"{it.frame.f_globals.get('__name__')}:{it.function}" for it in inspect.stack(0))
            take.style = "point" if ":rescue_point" in callers else "loop" if ".loops." in callers else "trainer"
            with self._aside() as now:
                take.step, take.updates, self._records, self._called = step, made, keep(), {}
                take.save_s = time.monotonic() - now
            if not self._records:
                take.problem = "not saved"
                self._finish()

    def _waits_for_loaders(self) -> bool:
        """Return whether the rescue is put off on all ranks, because a loader's processes have no state to lose yet."""
        waits = is_too_early(self._present.loads, self._steps - self._plan["after"])
        if exchange.size() == 1:
            return waits
        with self._aside():
            torch.distributed.all_reduce(votes := torch.tensor([int(waits)], device=exchange.group_device()))
            return bool(votes.item())

    def _aside_of_load(self) -> AbstractContextManager[object]:
        """A loader's process must not use CUDA, and another thread must not stop the clock of the step."""
        return self._aside() if self._thread == (os.getpid(), threading.get_ident()) else nullcontext()

    @contextmanager
    def _aside(self) -> Iterator[float]:
        """Leave the block out of the time of the step, and yield when it begins."""
        if torch.cuda.is_initialized():
            torch.cuda.synchronize()
        began_at = time.monotonic()
        # Selective activation checkpointing raises an error for an operator that only its second pass has.
        with reporting.phase("rehearsal"), _disable_current_modes():
            yield began_at
        self._began_at += time.monotonic() - began_at

    def _finish(self) -> NoReturn:
        """The script must not go on to save or upload a result, so none of its handlers runs."""
        is_exact = torch.are_deterministic_algorithms_enabled()
        self._take.kernels = "deterministic" if is_exact else "gpu" if torch.cuda.is_initialized() else "cpu"
        (new := self._folder / f"{os.getpid()}.new").write_bytes(pickle.dumps(self._take))
        new.rename(self._folder / os.environ["RANK"])
        took_s = time.monotonic() - [*self._take.moments, self._present][0].at
        with reporting.phase("rehearsal", timeout=WAIT_S + 2 * took_s):
            while not (self._folder / RELEASE).exists():
                time.sleep(0.02)
            os._exit(0)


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


def _inner(value: T) -> T | Module:
    """Return the module inside the wrappers of DDP and torch.compile."""
    children = dict(value.named_children()) if isinstance(value, Module) else {}
    return _inner(*children.values()) if list(children) in (["module"], ["_orig_mod"]) else value


def _kind(value: object) -> str:
    return type(_inner(value)).__name__


_recorder = functools.cache(StepRecorder)


def begin_recording(stock: Callable[..., None], *args: object, **named: object) -> None:
    """Stands for `__init__` of each optimizer and loader; see rdzv.bare.hooks."""
    _recorder(Path(os.environ[REHEARSAL]))
    stock(*args, **named)
