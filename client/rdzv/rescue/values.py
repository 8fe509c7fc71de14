"""Small values of a script as plain data, which `torch.load(weights_only=True)` reads, and back into their objects.

rdzv.rescue.attributes uses this for counters, histories of losses and generators of random numbers. A list, a
dictionary, a number, a string and a flag stand for themselves. All else is a pair of its type's name and its content.
"""

from __future__ import annotations

import sys
from collections import deque
from typing import Any

import torch

from rdzv.inprocess.contents import generator_functions
from rdzv.rescue.tensors import PLAIN

ITEMS_MAX = 4096  # of one value, which each step copies
NESTED = 32  # items that a container counts as. So a list that contains itself ends before Python's stack does
_MADE = {it.__name__: it for it in (list, dict, tuple, set)}  # others have more than a content, like a deque's limit
_PLAIN = frozenset(PLAIN)


class Unfit(Exception):
    """A value is too large, has other objects, or does not fit the object that it is put into."""


def read(value: Any) -> Any:
    """Return a copy of a value as plain data. Raises Unfit."""
    return value if type(value) in _PLAIN else _Reader().read(value)


class _Reader:
    def __init__(self) -> None:
        self._left = ITEMS_MAX

    def read(self, value: Any) -> Any:
        kind = type(value)
        if kind in _PLAIN:
            return value
        if isinstance(value, dict):
            content: Any = dict(zip(self._keys(value), self._read_all(list(value.values())), strict=True))
        elif kind in (list, tuple, deque):
            content = self._read_all(self._items(value))
        elif kind is set:
            content = sorted(self._keys(value), key=repr)
        elif kind.__module__ == "numpy" and hasattr(value, "tolist"):
            self._count(value.size)
            content = self.read(value.tolist())
            return (kind.__name__, content) if value.ndim else content
        elif (functions := generator_functions(value)) is not None:
            state = functions[0]()
            content = bytes(state.tolist()) if isinstance(state, torch.Tensor) else self.read(state)
        else:
            raise Unfit
        return content if kind in (list, dict) else (kind.__name__, content)

    def _read_all(self, items: list[Any]) -> list[Any]:
        return items if _PLAIN.issuperset(map(type, items)) else list(map(self.read, items))

    def _keys(self, container: Any) -> list[Any]:
        if not _PLAIN.issuperset(map(type, keys := self._items(container))):
            raise Unfit
        return keys

    def _items(self, container: Any) -> list[Any]:
        self._count(len(container) + NESTED)
        return list(container)

    def _count(self, items: int) -> None:
        self._left -= items
        if self._left < 0:
            raise Unfit


def fill(present: Any, saved: Any) -> Any:
    """Return the value of which `saved` was read. That is `present` if it can be changed, because the script may have
    another name for it. Raises Unfit."""
    if type(saved) in _PLAIN:
        return saved
    name, content = saved if type(saved) is tuple else (type(saved).__name__, saved)
    if type(present).__name__ != name:
        if name not in _MADE:
            raise Unfit
        present = _MADE[name]()
    if (functions := generator_functions(present)) is not None:
        is_torch = isinstance(present, torch.Generator)
        functions[1](torch.tensor(list(content), dtype=torch.uint8) if is_torch else fill(functions[0](), content))
    elif isinstance(present, dict):
        make = getattr(present, "default_factory", None) or (lambda: None)
        filled = {key: fill(present[key] if key in present else make(), it) for key, it in content.items()}
        present.clear()
        for key, it in filled.items():  # update() of a Counter adds
            present[key] = it
    elif name == "ndarray":
        if present.shape != sys.modules["numpy"].shape(content) or not present.flags.writeable:
            raise Unfit
        present[...] = content
    else:
        old = [*present, *[None] * len(content)]
        items = [fill(it, new) for it, new in zip(old, content, strict=False)]
        if name == "tuple":
            return tuple(items)
        present.clear()
        (present.update if name == "set" else present.extend)(items)
    return present
