"""What `state_dict()` leaves out: `training`, `requires_grad`, and which parameters an optimizer has."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from operator import attrgetter
from typing import Any, TypeAlias

import torch

from rdzv.inprocess import torch_private
from rdzv.inprocess.contents import is_optimizer, is_plain_tensor

Name: TypeAlias = tuple[str, str]  # of a value, and of a parameter in it

_TRAINING, _REQUIRES_GRAD = attrgetter("training"), attrgetter("requires_grad")


@cache
def _registrations() -> list[int]:
    """Return a counter of the modules and parameters that any module gets from now on."""
    count = [0]

    def note(*_: object) -> None:
        count[0] += 1

    torch.nn.modules.module.register_module_module_registration_hook(note)
    torch.nn.modules.module.register_module_parameter_registration_hook(note)
    return count


def _roots(values: Mapping[str, Any]) -> list[Any]:
    return [
        it for it in values.values() if isinstance(it, torch.nn.Module) or (isinstance(it, torch.Tensor) and it.is_leaf)
    ]


class Parts:
    """All modules and parameters of a state, with their modes. Scripts change these for a while, like `training` for
    an evaluation, and the round can break meanwhile."""

    def __init__(self, values: Mapping[str, Any]) -> None:
        self._roots = _roots(values)
        models = [it for it in self._roots if isinstance(it, torch.nn.Module)]
        self.modules = [module for model in models for module in torch_private.modules(model)]
        self.parameters = [it for it in self._roots if isinstance(it, torch.Tensor)]
        self.parameters += torch_private.parameters(self.modules)
        self._registries = torch_private.registries(self.modules)
        self._signs = self._present_signs()
        self._others: tuple[list[int], list[torch.Tensor]] | None = None
        self.record_modes()

    def _present_signs(self) -> tuple[int, list[int]]:
        return _registrations()[0], list(map(len, self._registries))

    def are_those_of(self, values: Mapping[str, Any]) -> bool:
        """Return whether no module or parameter was added, removed or replaced. This is faster than finding them."""
        return list(map(id, _roots(values))) == list(map(id, self._roots)) and self._signs == self._present_signs()

    def others(self, optimized: list[int]) -> list[torch.Tensor]:
        """Return the plain parameters, except those with these ids."""
        if self._others is None or self._others[0] != optimized:
            known = set(optimized)
            found = [it for it in self.parameters if id(it) not in known and type(it) is torch.nn.Parameter]
            self._others = optimized, list(filter(is_plain_tensor, found))
        return self._others[1]

    def record_modes(self) -> None:
        self._training = list(map(_TRAINING, self.modules))
        self._learning = list(map(_REQUIRES_GRAD, self.parameters))

    @property
    def learning(self) -> int:
        """Return how many parameters require a gradient."""
        return sum(self._learning)

    def put_back_modes(self) -> None:
        for module, training in zip(self.modules, self._training, strict=True):
            if module.training != training:
                module.training = training
        for parameter, learning in zip(self.parameters, self._learning, strict=True):
            if parameter.requires_grad != learning:
                parameter.requires_grad = learning


def parameters(values: Mapping[str, Any]) -> dict[Name, torch.Tensor]:
    """Return the parameters of all modules, and the tensors that are values themselves or parts of plain ones."""
    found: dict[Name, torch.Tensor] = {}
    for name, value in values.items():
        parts: Any = ()
        if isinstance(value, torch.nn.Module):
            parts = value.named_parameters()
        elif isinstance(value, torch.Tensor):
            parts = [("", value)]
        elif isinstance(value, dict | list | tuple):
            parts = value.items() if isinstance(value, dict) else enumerate(value)
        found.update({(name, str(key)): it for key, it in parts if isinstance(it, torch.Tensor) and it.is_leaf})
    return found


def named_modules(values: Mapping[str, Any]) -> dict[Name, torch.nn.Module]:
    models = {name: value for name, value in values.items() if isinstance(value, torch.nn.Module)}
    return {(name, key): module for name, model in models.items() for key, module in model.named_modules()}


def groups(values: Mapping[str, Any]) -> dict[str, list[list[Name | None]]]:
    """Return the parameters in the groups of each optimizer. None: one that is not in the state."""
    names = {id(parameter): name for name, parameter in parameters(values).items()}
    return {
        name: [[names.get(id(parameter)) for parameter in group["params"]] for group in value.param_groups]
        for name, value in values.items()
        if is_optimizer(value)
    }


def describe(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the layout of these values. Checkpoints have it, so its keys must not change."""
    return {
        "training": {name: module.training for name, module in named_modules(values).items()},
        "requires_grad": {name: parameter.requires_grad for name, parameter in parameters(values).items()},
        "groups": groups(values),
    }


def apply(values: Mapping[str, Any], layout: Mapping[str, Any]) -> None:
    """Give values the layout of another worker's, so that they can load its contents."""
    for name, module in named_modules(values).items():
        module.training = layout["training"].get(name, module.training)
    by_name = parameters(values)
    for name, parameter in by_name.items():
        if parameter.requires_grad != layout["requires_grad"].get(name, parameter.requires_grad):
            parameter.requires_grad = not parameter.requires_grad
    present = groups(values)
    for optimizer, wanted in layout["groups"].items():
        if present.get(optimizer, wanted) != wanted and all(name in by_name for group in wanted for name in group):
            _regroup(values[optimizer], [[by_name[name] for name in group] for group in wanted])


def _regroup(optimizer: torch.optim.Optimizer, wanted: list[list[torch.Tensor]]) -> None:
    del optimizer.param_groups[len(wanted) :]
    for group, members in zip(optimizer.param_groups, wanted, strict=False):
        group["params"] = members
    # load_state_dict() brings the settings, and the names of named parameters.
    optimizer.param_groups += [{**optimizer.defaults, "params": it} for it in wanted[len(optimizer.param_groups) :]]
