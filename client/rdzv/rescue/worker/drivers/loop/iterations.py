"""Follow each iteration that a script begins inside its loop, of a DataLoader or of one of its own classes."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
from typing import Any, Protocol

import torch
from torch.utils.data import DataLoader, IterableDataset

from rdzv.compat import bytecode, frames, loader_private
from rdzv.rescue.worker.data import loader_restart, samplers
from rdzv.rescue.worker.data.resumable_iterable import Pass, fetching, is_plain_loader
from rdzv.rescue.worker.drivers.loop.run import LoopRun
from rdzv.rescue.worker.drivers.loop.steps import StepWatch
from rdzv.rescue.worker.torch_hooks import TorchHooks
from rdzv.state import policy


class Loop(Protocol):
    run: LoopRun
    steps: StepWatch
    present: Pass | None
    boundaries: int  # that this round has taken


class Iterations:
    """Its stand-ins for `__iter__` serve one training, until the stack closes."""

    def __init__(self, loop: Loop, stack: ExitStack) -> None:
        self.orders = samplers.Orders()  # of the present pass
        self.processes = samplers.Processes()
        self._loop = loop
        self._hooks = TorchHooks(stack)
        self._hooks.replace(DataLoader, "__iter__", self._iterate)
        stack.callback(delattr, self, "_loop")  # a cycle would keep the model until a collection

    def follow_classes(self) -> None:
        """Call this when the state has the objects of a pass."""
        for kind in set(map(type, self._loop.run.state.of_kind(Iterable).values())):
            if _may_hide_position(kind):
                self._hooks.replace(kind, "__iter__", self._follow_iterator)

    def _iterate(self, stock: Callable[..., Any], loader: Any) -> Any:
        if not fetching and is_plain_loader(loader) and bytecode.calls_iter(frames.caller(2)):
            return self._begin_loader(loader)
        loop = self._loop
        begin = functools.partial(stock, loader)
        starts = loader_private.starts_for_good(loader)
        had_started = starts and self.processes.note_start(loader)
        # Before a pass, `islice(loader, 100)` begins an iteration.
        is_of_pass = loop.present in fetching if fetching else loop.present is None
        is_first = is_of_pass and self.orders.begin(loader, starts=starts and not had_started)
        if had_started and not is_first and (is_of_pass or not fetching or fetching[-1].loaders):
            samplers.start_processes(loader, begin)
        if fetching:
            return fetching[-1].iterate(loader, begin)
        is_first_step = loop.steps.is_in_body and not loop.boundaries
        return loader_restart.begin(loader, begin) if is_first_step else begin()

    def _begin_loader(self, loader: Any) -> Any:
        """Stands for `iter(loader)`. A stream that this process reads may draw from the generators of the steps."""
        run = self._loop.run
        name = ""
        if self._loop.steps.is_in_body and isinstance(loader.dataset, IterableDataset) and not loader.num_workers:
            name = run.state.graph.names.get(id(loader)) or type(loader.dataset).__qualname__
        return run.iterators.begin(loader, "" if run.iterators.is_used_up_in_steps(name) else name)

    def _follow_iterator(self, stock: Callable[..., Any], iterable: Any) -> Any:
        """Stands for the `__iter__` of a class of the script. The next pass finds the iterators of an epoch's top."""
        caller = frames.caller(2)
        if fetching and loader_private.only_counts(iterable):
            return self._iterate(stock, iterable)
        if fetching or not bytecode.calls_iter(caller):
            return stock(iterable)
        if inspect.unwrap(stock) is not inspect.unwrap(type(iterable).__iter__):  # a call through `super()`
            return stock(iterable)
        if isinstance(iterable, DataLoader):
            return self._begin_loader(iterable)
        run = self._loop.run
        is_of_step = self._loop.steps.is_in_body and not policy.is_library(frames.module_of(caller))
        name = run.state.graph.names.get(id(iterable)) if is_of_step else None
        if name is None or run.iterators.is_used_up_in_steps(name):
            return stock(iterable)
        return run.iterators.begin(iterable, name)


def _may_hide_position(kind: Any) -> bool:
    """Return whether this is a class of the script, or a subclass of DataLoader, that makes its own iterators."""
    if issubclass(kind, DataLoader):
        return kind.__iter__ is not DataLoader.__iter__
    is_other = issubclass(kind, Mapping | torch.nn.Module) or hasattr(kind, "__next__")
    method = getattr(kind, "__iter__", None)
    return not is_other and inspect.isfunction(method) and not policy.is_library(method.__module__)
