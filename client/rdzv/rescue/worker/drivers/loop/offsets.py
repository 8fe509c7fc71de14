"""Notice that a script adds the epoch of its own checkpoint to the item of `rdzv.epochs()`."""

from __future__ import annotations

import inspect
import numbers
from collections.abc import Mapping
from types import FrameType
from typing import Any

from rdzv.compat import bytecode, frames


def read(frame: FrameType) -> dict[str, int]:
    """Return the integers such as `start` in `start + epoch`. The frame is fetching its first epoch."""
    code, offset = frames.position_of(frame)
    items = set(bytecode.variables_of_next_item(code, offset))
    names = {name for pair in bytecode.sums_in(code) if not items.isdisjoint(pair) for name in pair} - items
    variables = frames.globals_of(frame) | frames.copy_of_locals(frame)
    values = {name: _value_of(name, variables) for name in names}
    return {name: int(value) for name, value in values.items() if issubclass(type(value), numbers.Integral)}


def _value_of(dotted_name: str, variables: Mapping[str, Any]) -> Any:
    """This runs no code of the script."""
    variable, *attributes = dotted_name.split(".")
    value = variables.get(variable)
    for attribute in attributes:
        value = inspect.getattr_static(value, attribute, None)
    return value


def changed(saved: Mapping[str, int], present: Mapping[str, int]) -> list[str]:
    return [name for name, value in present.items() if saved.get(name, value) != value]
