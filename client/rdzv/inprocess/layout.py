"""What `state_dict()` leaves out: `training`, `requires_grad`, and which parameters an optimizer has."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypeAlias

import torch

from rdzv.inprocess import torch_private
from rdzv.inprocess.contents import is_optimizer

Name: TypeAlias = tuple[str, str]  # of a value, and of a parameter in it


class Parts:
    """All modules and parameters of a state, with their modes. Scripts change these for a while, like `training` for
    an evaluation, and the round can break meanwhile."""

    def __init__(self, values: Mapping[str, Any]) -> None:
        self.modules: list[torch.nn.Module] = []
        self.parameters: list[torch.Tensor] = []
        for value in values.values():
            if isinstance(value, torch.nn.Module):
                self.modules += torch_private.modules(value)
            elif isinstance(value, torch.Tensor) and value.is_leaf:
                self.parameters.append(value)
        self.parameters += torch_private.parameters(self.modules)
        self.record_modes()

    def record_modes(self) -> None:
        self._training = [module.training for module in self.modules]
        self._learning = [parameter.requires_grad for parameter in self.parameters]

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


def _modules(values: Mapping[str, Any]) -> dict[Name, torch.nn.Module]:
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
        "training": {name: module.training for name, module in _modules(values).items()},
        "requires_grad": {name: parameter.requires_grad for name, parameter in parameters(values).items()},
        "groups": groups(values),
    }


def apply(values: Mapping[str, Any], layout: Mapping[str, Any]) -> None:
    """Give values the layout of another worker's, so that they can load its contents."""
    for name, module in _modules(values).items():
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
