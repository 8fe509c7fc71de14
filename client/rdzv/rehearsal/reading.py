"""Record a worker's steps through torch's own hooks, and hand them to the launcher, which compares the records."""

from __future__ import annotations

import json
import os
import pickle
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeVar

import torch
from torch.nn import Module
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook

from rdzv.api import reporting
from rdzv.compat import patching, torch_private
from rdzv.rehearsal.census import census, variables
from rdzv.rehearsal.records import PLAN, BasePlan, Moment, Recording
from rdzv.rehearsal.sketches import Sketches
from rdzv.state import accelerators, generators, modules, tensors, updates
from rendezvousd.common.whole_files import write_whole

T = TypeVar("T")


class Reader:
    """The base of a recorder, which is the only one of its process. It follows the thread that has made it."""

    def __init__(self, folder: Path) -> None:
        self._folder, self._thread = folder, (os.getpid(), threading.get_ident())
        self._names: dict[int, str] = {}  # by id, at the last update
        self._aside_s = 0.0  # in total
        stock = Module.__call__

        def call(module: Module, /, *args: object, **named: object) -> object:
            """torch's global hook gets no keywords, and torch.compile would meet it in each layer."""
            if torch.compiler.is_compiling() or not self._is_followed():
                return stock(module, *args, **named)
            if Module.__call__ is stock:  # an inner layer, whose class has a wrapper around this function
                return stock(module, *args, **named)
            self._before_forward(module, {f"argument {at}": it for at, it in enumerate(args, 1)} | named)
            with patching.replace(Module, "__call__", stock):
                result = stock(module, *args, **named)
            self._after_forward()
            return result

        def before_step(optimizer: Optimizer, args: tuple[Any, ...], options: dict[str, Any]) -> object:
            return updates.before_step(lambda: self._before_update(optimizer), optimizer, args, options)

        patching.replace(Module, "__call__", call)
        register_optimizer_step_pre_hook(torch.compiler.disable(before_step))

    def _is_followed(self) -> bool:
        return self._thread == (os.getpid(), threading.get_ident())

    def _before_forward(self, module: Module, inputs: dict[str, object]) -> None:
        """Called for the outermost modules."""
        raise NotImplementedError

    def _after_forward(self) -> None:
        """Called for the same modules."""

    def _before_update(self, optimizer: Optimizer) -> None:
        raise NotImplementedError

    def _read_state(self, moment: Moment, called: list[Module]) -> None:
        self._names = {}
        owners = {self._new_owner(moment, it): _inner(it) for it in called}
        for owner, module in owners.items():
            moment.weights |= census(module.named_parameters(owner), self._names)
            moment.buffers |= census(module.named_buffers(owner), self._names)
        moment.random, moment.variables = census(generators.read().items()), census(variables(), self._names)
        moment.owners = {owner: self._names.get(id(it), "") for owner, it in owners.items()}

    def _read_optimizer(self, moment: Moment, optimizer: Optimizer) -> None:
        owner, weights = self._new_owner(moment, optimizer), modules.optimized([optimizer])
        groups = [{**it, "params": None} for it in optimizer.param_groups]
        others = [None if self._names.get(id(it)) in moment.weights else it for it in weights]  # such as copies in fp32
        state = {"param_groups": groups, "state": [optimizer.state.get(it) for it in weights], "params": others}
        for name, part in state.items():  # one by one, because a load need not keep which objects are shared
            for at, it in enumerate(part):
                moment.optimizer |= census([(f"{owner}.{name}[{at}]", it)])
        moment.gradients |= census((f"{owner}.params[{at}].grad", it.grad) for at, it in enumerate(weights))

    def _new_owner(self, moment: Moment, value: object) -> str:
        kind, owners = _kind(value), moment.owners
        owners[name := f"{kind}#{len(owners)}" if kind in owners else kind] = self._names.get(id(value), "")
        return name

    @contextmanager
    def _aside(self) -> Iterator[float]:
        """Leave the block out of the time of the step, and yield when it begins."""
        if torch.cuda.is_initialized():
            torch.cuda.synchronize()
        began_at = time.monotonic()
        # Selective activation checkpointing raises an error for an operator that only its second pass has.
        with reporting.phase("rehearsal"), torch_private.without_dispatch_modes():
            yield began_at
        self._aside_s += time.monotonic() - began_at

    def _hand_in(self, recording: Recording, plan: BasePlan, within_s: float) -> None:
        """Wait for the plan that follows this one."""
        recording.kernels = accelerators.kernels()
        write_whole(self._folder / os.environ["RANK"], pickle.dumps(recording))
        with reporting.phase("rehearsal", timeout=within_s):
            while read_plan(self._folder)["number"] == plan.number:
                time.sleep(0.02)


def read_plan(folder: Path) -> dict[str, Any]:
    """Return the fields of the present plan, unless it ends this worker."""
    plan: dict[str, Any] = json.loads((folder / PLAN).read_text())
    if plan["task"] == "exit":  # the script must not go on to save or upload a result, so none of its handlers runs
        os._exit(0)
    if plan["victim"] == int(os.environ["RANK"]):
        os.kill(os.getpid(), signal.SIGKILL)
    return plan


def trains(module: Module, inputs: dict[str, object]) -> bool:
    """A module without weights counts if it is a loss, and not if it prepares samples."""
    is_loss = any(it.requires_grad for it in tensors.leaves(inputs))
    return torch.is_grad_enabled() and (is_loss or next(module.parameters(), None) is not None)


def of_inputs(module: Module, inputs: dict[str, object]) -> Sketches:
    computed = {id(it): "" for it in tensors.leaves(inputs) if it.grad_fn is not None}
    return census(((f"{_kind(module)}.forward(), {name}", it) for name, it in inputs.items()), computed)


def _inner(value: T) -> T | Module:
    """Return the module inside the wrappers of DDP and torch.compile."""
    children = dict(value.named_children()) if isinstance(value, Module) else {}
    return _inner(*children.values()) if list(children) in (["module"], [torch_private.COMPILED]) else value


def _kind(value: object) -> str:
    return type(_inner(value)).__name__
