"""Values of a script as plain data, which `torch.load(weights_only=True)` reads, and back into their objects.

A list, a dictionary, a number, a string, a flag and a tensor stand for themselves. All else is a pair of its type's
name and its content. Rescues have these pairs, so they must not change.
"""

from __future__ import annotations

import importlib
from collections import OrderedDict, deque
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from typing import Any

import torch
from torch import Tensor

from rdzv.state.generators import generator_functions
from rdzv.state.tensors import CONSTANT, has_own_elements

ITEMS_MAX = 4096  # of one value, which each step copies
NESTED = 32  # items that a container counts as. So a list that contains itself ends before Python's stack does
# Others have more than a content, like a deque's limit.
_MADE = {it.__name__: it for it in (list, dict, tuple, set, OrderedDict)}
_NUMBERS = {it.__name__: it for it in (complex, Fraction, Decimal)}
_NUMPY = "numpy."  # + the type of a scalar


class Unfit(Exception):
    """A value is too large, has other objects, or does not fit the object that it is put into."""


def read(value: Any) -> Any:
    """Return a copy of a value as plain data. Raises Unfit."""
    try:
        return value if type(value) in CONSTANT else _Reader().read(value)
    except RecursionError:
        raise Unfit from None


class _Reader:
    def __init__(self) -> None:
        self._left = ITEMS_MAX

    def read(self, value: Any) -> Any:
        kind = type(value)
        if kind in CONSTANT:
            return value
        if isinstance(value, dict):
            content: Any = dict(zip(self._keys(value), self._read_all(list(value.values())), strict=True))
        elif kind in (list, tuple, deque):
            content = self._read_all(self._items(value))
        elif kind is set:
            content = sorted(self._keys(value), key=repr)
        else:
            return self._read_object(value)
        return content if kind in (list, dict) else (kind.__name__, content)

    def _read_object(self, value: Any) -> tuple[str, Any]:
        name = type(value).__name__
        if isinstance(value, Enum):
            return name, value.name
        if _NUMBERS.get(name) is type(value):
            return name, str(value)
        if type(value).__module__ == "numpy" and hasattr(value, "tolist"):
            self._count(value.size)
            if type(content := value.tolist()) is type(value):  # longdouble
                raise Unfit
            return name if name == "ndarray" else _NUMPY + name, self.read(content)
        if (functions := generator_functions(value)) is None:
            raise Unfit
        state = functions[0]()
        return name, bytes(state.tolist()) if isinstance(state, Tensor) else self.read(state)

    def _read_all(self, items: list[Any]) -> list[Any]:
        return items if CONSTANT.issuperset(map(type, items)) else list(map(self.read, items))

    def _keys(self, container: Any) -> list[Any]:
        if not CONSTANT.issuperset(map(type, keys := self._items(container))):
            raise Unfit
        return keys

    def _items(self, container: Any) -> list[Any]:
        self._count(len(container) + NESTED)
        return list(container)

    def _count(self, items: int) -> None:
        self._left -= items
        if self._left < 0:
            raise Unfit


def fill(present: Any, saved: Any, device: torch.device | None = None) -> Any:
    """Return the value of which `saved` was read. That is `present` if it can be changed, because the script may have
    another name for it. `device`: for a tensor that `present` lacks. Raises Unfit."""
    if type(saved) in CONSTANT:
        return saved
    if isinstance(saved, Tensor):
        return _fill_tensor(present, saved, device)
    is_pair = type(saved) is tuple and bool(saved) and type(saved[0]) is str  # a file may have a tuple of tensors
    name, content = saved if is_pair else (type(saved).__name__, saved)
    if name in _NUMBERS:
        return _NUMBERS[name](content)
    if name.startswith(_NUMPY):
        return getattr(importlib.import_module("numpy"), name.removeprefix(_NUMPY))(fill(None, content))
    if type(present).__name__ != name:
        if name not in _MADE:
            raise Unfit
        present = _MADE[name]()
    if isinstance(present, dict | list | tuple | set | deque) and not isinstance(present, Enum):
        return _fill_container(present, content, device)
    return _fill_object(present, content)


def _fill_container(present: Any, content: Any, device: torch.device | None) -> Any:
    if isinstance(present, dict):
        make = getattr(present, "default_factory", None) or (lambda: None)
        filled = {key: fill(present[key] if key in present else make(), it, device) for key, it in content.items()}
        present.clear()
        for key, it in filled.items():  # update() of a Counter adds
            present[key] = it
        return present
    # In a list of another length, a tensor at the same place may be another one.
    old = [None if isinstance(it, Tensor) and len(present) != len(content) else it for it in present]
    items = [fill(it, new, device) for it, new in zip([*old, *[None] * len(content)], content, strict=False)]
    if isinstance(present, tuple):
        return tuple(items)
    present.clear()
    (present.update if isinstance(present, set) else present.extend)(items)
    return present


def _fill_object(present: Any, content: Any) -> Any:
    if isinstance(present, Enum):
        if content not in type(present).__members__:
            raise Unfit
        return type(present)[content]
    if (functions := generator_functions(present)) is not None:
        is_torch = isinstance(present, torch.Generator)
        functions[1](torch.tensor(list(content), dtype=torch.uint8) if is_torch else fill(functions[0](), content))
        return present
    content = fill(None, content)
    if present.shape != importlib.import_module("numpy").shape(content) or not present.flags.writeable:
        raise Unfit
    present[...] = content
    return present


def _fill_tensor(present: Any, saved: Tensor, device: torch.device | None) -> Tensor:
    if not isinstance(present, Tensor):
        return saved.detach().to(device or saved.device, copy=True)
    is_dense = present.layout == saved.layout == torch.strided
    fits = is_dense and (present.shape, present.dtype) == (saved.shape, saved.dtype)
    if fits and present.is_leaf and not present.is_inference() and has_own_elements(present):
        with torch.no_grad():
            return present.copy_(saved)
    return saved.detach().to(present.device, copy=True)
