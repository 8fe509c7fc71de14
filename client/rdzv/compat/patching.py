"""The one way to replace an attribute of another library's class, module or object, and to take that back.

`wrapt` does not serve, because its wrappers cannot be pickled, and a worker's Python may lack that package.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial, wraps
from types import FunctionType
from typing import Any
from weakref import WeakKeyDictionary

_MISSING = object()
_WRAPPERS = (FunctionType, partial)
_ended: WeakKeyDictionary[object, object] = WeakKeyDictionary()  # wrappers below another one, and what they replace


class Patch:
    """A replaced attribute. As a context manager, it calls `undo` at the end of the block."""

    def __init__(self, owner: Any, name: str, value: object) -> None:
        self._owner, self._name, self._value = owner, name, value
        self._before = vars(owner).get(name, _MISSING)

    def undo(self) -> None:
        """Put the earlier value back. Later patches of the same attribute end too."""
        if self._name in vars(self._owner):  # otherwise an earlier patch has ended, and removed both
            _put(self._owner, self._name, self._before)
        self._value = _MISSING  # it may refer to this patch, and such a cycle would keep the owner alive

    def undo_if_last(self) -> None:
        """Put the earlier value back, and keep later patches. Use this for a function that does no harm if it stays.

        If a later patch has wrapped it, it stays until this method ends that one too.
        """
        if vars(self._owner).get(self._name) is self._value:
            self.undo()
        elif isinstance(self._value, _WRAPPERS):
            _ended[self._value], self._value = self._before, _MISSING
        while isinstance(last := vars(self._owner).get(self._name), _WRAPPERS) and last in _ended:
            _put(self._owner, self._name, _ended.pop(last))

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        self.undo()


def replace(owner: Any, name: str, value: object) -> Patch:
    """Give a class, a module or one object another attribute. An object's own `__setattr__` does not run."""
    patch = Patch(owner, name, value)
    _put(owner, name, value)
    return patch


def wrap(owner: Any, name: str, function: Callable[..., Any]) -> Patch:
    """Let a function stand for a method or a module's function. It gets the present one as its first argument."""
    stock = getattr(owner, name)
    if not isinstance(owner, type):
        return replace(owner, name, partial(function, stock))

    @wraps(stock)  # a library may ask for its signature
    def method(*args: Any, **named: Any) -> Any:
        return function(stock, *args, **named)

    return replace(owner, name, method)


def replace_class(value: Any, kind: type) -> None:
    """Give one object other special methods, which Python looks up only in its class. Call it again with the earlier
    class to take that back. Raises TypeError if the class is written in C."""
    value.__class__ = kind


def _put(owner: Any, name: str, value: object) -> None:
    if isinstance(owner, type):
        delattr(owner, name) if value is _MISSING else setattr(owner, name, value)
    elif value is _MISSING:
        del vars(owner)[name]
    else:
        vars(owner)[name] = value
