"""Save only the names of the model's own modules among the entries that a script adds to its checkpoints.

A saved step has the state of these modules already, and cannot have the objects.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch.nn import Module

_KEY = "rdzv.module"


def by_name(entries: dict[str, Any], model: Module) -> Any:
    """Return the entries with a name in the place of each module of the model."""
    return _named(entries, {id(module): name for name, module in model.named_modules()}) if entries else entries


def resolved(value: Any, model: Module) -> Any:
    """Return a result of `by_name` with the modules of this round's model."""
    if type(value) is dict and value.keys() == {_KEY}:
        return model.get_submodule(value[_KEY])
    if type(value) is dict:
        return {key: resolved(member, model) for key, member in value.items()}
    return type(value)(resolved(member, model) for member in value) if type(value) in (list, tuple) else value


def _named(value: Any, names: Mapping[int, str]) -> Any:
    if id(value) in names:
        return {_KEY: names[id(value)]}
    if type(value) is dict:
        return {key: _named(member, names) for key, member in value.items()}
    return type(value)(_named(member, names) for member in value) if type(value) in (list, tuple) else value
