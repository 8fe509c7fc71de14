"""Which global objects and attributes the script's own code reads, according to its bytecode."""

from __future__ import annotations

import functools
import sys
from collections.abc import Iterable, Iterator
from types import FunctionType, MethodType, ModuleType
from typing import Any

from rdzv.compat import bytecode
from rdzv.compat.bytecode import globals_in, names_in
from rdzv.rescue.observer import reach, statics
from rdzv.state.tensors import CONSTANT


def globals_of(found: Iterable[Any], seen: set[int], *, with_variables: bool) -> Iterator[tuple[str, Any]]:
    """Yield the global objects that the code of these values reads, also through the functions that it calls, with
    their names. `seen` has the ids of the functions and classes to leave out, and gets those that are read.
    `with_variables`: also each variable itself, as the only member of its module."""
    queue = list(found)
    for value in queue:
        if id(owner := code_of(value)) in seen:
            continue
        seen.add(id(owner))
        if issubclass(type(owner), type):
            queue += (it for name, it in methods_of(owner) if name != "__init__")
        elif type(owner) is FunctionType:
            queue.append(vars(owner).get("__wrapped__"))
            for module, name, it in _read_by(owner):
                yield from statics.beside(sys.modules[module], module)
                is_cache = statics.is_cache(module, name)
                if with_variables and type(it) is not ModuleType and not is_cache:
                    yield f"{module}<{name}>", _variable(module, name)
                if type(it) is FunctionType:
                    queue.append(it)
                elif issubclass(type(it), type):
                    queue.append(it)
                    yield from statics.beside(it, name)
                elif type(it) not in CONSTANT and not issubclass(type(it), ModuleType) and not is_cache:
                    yield f"{module}.{name}", it


def code_of(value: Any) -> Any:
    """Return the function or the class that has the code of a value."""
    is_code = type(value) is FunctionType or issubclass(type(value), type)
    return value if is_code else value.__func__ if type(value) is MethodType else type(value)


def attributes_of(method: MethodType) -> set[str]:
    """Return the attributes that a method may use, also through other methods of its object."""
    methods, found = list(methods_of(type(method.__self__))), {getattr(method, "__name__", "")}
    while new := {at for name, it in methods if name in found for at in names_in(bytecode.code_of(it))} - found:
        found |= new
    return found


class _Only(str):
    """The `counts` of one variable."""

    __slots__ = ()

    def __call__(self, name: str, _: object) -> bool:
        return name == self


def is_variable(members: reach.Members) -> bool:
    """Return whether this is a result of `globals_of`."""
    return type(members.counts) is _Only


@functools.cache
def _variable(module: str, name: str) -> reach.Members:
    return reach.Members(vars(sys.modules[module]), _Only(name))


def _read_by(function: FunctionType) -> Iterator[tuple[str, str, Any]]:
    place, code = function.__globals__, bytecode.code_of(function)
    if not statics.is_own(module := place.get("__name__", "")):
        return
    for name in sorted(globals_in(code) & place.keys()):
        yield module, name, (value := place[name])
        if type(value) is ModuleType and statics.is_own(value.__name__):
            yield from ((value.__name__, it, vars(value)[it]) for it in sorted(names_in(code) & {*vars(value)}))


def methods_of(kind: Any) -> Iterator[tuple[str, FunctionType]]:
    for base in (it for it in kind.__mro__ if statics.is_own(getattr(it, "__module__", None))):
        for name, it in vars(base).items():
            function = it.fget if type(it) is property else it
            function = it.__func__ if type(it) in (staticmethod, classmethod) else function
            if type(function) is FunctionType:
                yield name, function
