"""Make a new DDP wrapper add gradients in the same order as the one before it.

DDP sorts its buckets by the order of the gradients in its first backward pass. With three or more ranks, gloo's sum
depends on the place of an element in its bucket. So the first step of a new wrapper would be rounded in another way
than without the recovery. A backward pass in the recorded order, whose result is dropped, prevents this.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping
from functools import cache, partial
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel

from rdzv.compat import torch_private
from rdzv.inprocess import advice
from rdzv.state import modules
from rdzv.state.modules import Name

_made: list[weakref.ref[Any]] = []  # in the order of their making, which is the same on all ranks


@cache
def watch() -> None:
    """Record all wrappers that are made from now on."""
    torch.nn.modules.module.register_module_module_registration_hook(_record)


def _record(parent: torch.nn.Module, name: str, _: object) -> None:
    if isinstance(parent, DistributedDataParallel) and name == "module":
        _made[:] = [*(it for it in _made if it() is not None), weakref.ref(parent)]


def _present() -> list[Any]:
    """Return the wrappers of the present round."""
    groups = torch_private.all_groups() if _made else []
    return [it for ref in _made if (it := ref()) is not None and it.process_group in groups and hasattr(it, "reducer")]


class Buckets:
    """The order in which the parameters of a state get their gradients."""

    def __init__(self, give: Callable[..., None]) -> None:
        self._give = give
        self.order: dict[Name, None] = {}
        self._new: dict[Name, None] = {}  # in the present step
        self._hooks: list[Any] = []
        self._learning = -1
        self._wrapped: weakref.WeakKeyDictionary[Any, list[torch.Tensor]] = weakref.WeakKeyDictionary()
        self._done: weakref.WeakSet[Any] = weakref.WeakSet()

    def begin_round(self) -> None:
        self._done.clear()

    def begin_step(self, values: Mapping[str, Any], learning: int) -> None:
        """`learning`: the number of parameters that require a gradient."""
        if learning != self._learning:
            self._learning = learning
            for wrapper in {it.module: it for it in _present()}.values():  # the last one of each model
                is_stale = not all(it.requires_grad for it in self._wrapped.get(wrapper, ()))
                if is_stale and wrapper.device_type == "cpu" and wrapper.process_group.size() > 2:
                    self._give(advice.FROZEN_LATER)
        for wrapper in (it for it in _present() if it not in self._done):
            mine = set(map(id, self._wrapped.setdefault(wrapper, _learning(wrapper))))
            parameters = {name: it for name, it in modules.parameters(values).items() if id(it) in mine}
            if len(parameters) != len(mine) or not torch_private.sorts_buckets_on_cpu(wrapper):
                self._done.add(wrapper)
            elif parameters.keys() <= self.order.keys():
                self._done.add(wrapper)
                if wrapper.process_group.size() > 2 and not torch_private.sort_buckets(wrapper):
                    _rehearse(wrapper, [parameters[name] for name in self.order if name in parameters])
            else:
                for name, parameter in parameters.items():
                    self._hooks.append(parameter.register_post_accumulate_grad_hook(partial(self._note, name)))

    def _note(self, name: Name, _: torch.Tensor) -> None:
        self._new[name] = None

    def end_step(self, *, counts: bool) -> None:
        for hook in self._hooks:
            hook.remove()
        if counts and self._new:
            self.order = {name: None for name in self.order if name not in self._new} | self._new
        self._hooks, self._new = [], {}


def _learning(wrapper: Any) -> list[torch.Tensor]:
    return [parameter for parameter in wrapper.module.parameters() if parameter.requires_grad]


def _rehearse(wrapper: Any, parameters: list[torch.Tensor]) -> None:
    gradients = [parameter.grad for parameter in parameters]
    try:
        for parameter in parameters:
            parameter.grad = None
        wrapper.reducer.prepare_for_backward([])
        with torch.enable_grad():
            # Autograd begins with the operation that was made last.
            sums = [parameter.sum().real for parameter in reversed(parameters)]
        torch.autograd.backward(sums)
    finally:
        for parameter, gradient in zip(parameters, gradients, strict=True):
            parameter.grad = gradient
