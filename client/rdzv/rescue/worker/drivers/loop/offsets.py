"""Notice that a script adds the epoch of its own checkpoint to the item of `rdzv.epochs()`."""

from __future__ import annotations

import inspect
import numbers
from collections.abc import Mapping
from types import FrameType
from typing import Any

from rdzv.compat import bytecode, frames
from rdzv.compat.swallowed import suppress

STOP = "the end of its range"


def read(frame: FrameType, stop: int | None) -> dict[str, int]:
    """Return the integers such as `start` in `start + epoch`. The frame is fetching its first epoch."""
    code, offset = frames.position_of(frame)
    items = set(bytecode.variables_of_next_item(code, offset))
    names = {name for terms in bytecode.sums_in(code) if not items.isdisjoint(terms) for name in terms} - items
    variables = frames.globals_of(frame) | frames.copy_of_locals(frame)
    values = {name: _value_of(name, variables) for name in names} | {STOP: stop}
    return {name: int(value) for name, value in values.items() if issubclass(type(value), numbers.Integral)}


def _value_of(dotted_name: str, variables: Mapping[str, Any]) -> Any:
    """This runs no code of the script, except that of a mapping such as a configuration of OmegaConf."""
    variable, *attributes = dotted_name.split(".")
    value: Any = variables.get(variable)
    for attribute in attributes:
        owner, value = value, inspect.getattr_static(value, attribute, None)
        if value is None and issubclass(type(owner), Mapping):
            with suppress(Exception):
                value = owner[attribute] if attribute in owner else None  # noqa: SIM401  `get` may add the key
    return value


def changed(saved: Mapping[str, int], present: Mapping[str, int]) -> list[str]:
    """`range(n - start)` gets shorter. A longer one only trains for more epochs."""
    others = (name for name, value in present.items() if saved.get(name, value) != value)
    return [name for name in others if name != STOP or present[name] < saved[name]]
