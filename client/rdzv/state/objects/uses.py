"""Which global objects and attributes the script's own code reads, according to its bytecode."""

from __future__ import annotations

import dis
import functools
from collections.abc import Iterable, Iterator
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

from rdzv.state.objects import reach, statics
from rdzv.state.tensors import CONSTANT

_SETUPS = ({"makedirs"}, {"mkdir"}, {"wandb", "init"}, {"start_run"})  # the names in a method that begins a log


def globals_of(found: Iterable[Any], seen: set[int]) -> Iterator[tuple[str, Any]]:
    """Yield the global objects that the code of these values reads, also through the functions that it calls, with
    their names. `seen` has the ids of the functions and classes to leave out, and gets those that are read."""
    queue = list(found)
    for value in queue:
        is_code = type(value) is FunctionType or issubclass(type(value), type)
        if id(owner := value if is_code else value.__func__ if type(value) is MethodType else type(value)) in seen:
            continue
        seen.add(id(owner))
        if issubclass(type(owner), type):
            queue += (it for name, it in _methods_of(owner) if name != "__init__")
        elif type(owner) is FunctionType:
            queue.append(vars(owner).get("__wrapped__"))
            for name, it in _read_by(owner):
                if type(it) is FunctionType:
                    queue.append(it)
                elif type(it) not in CONSTANT and not issubclass(type(it), type | ModuleType):
                    yield name, it


def attributes_of(method: MethodType) -> set[str]:
    """Return the attributes that a method may use, also through other methods of its object."""
    methods, found = list(_methods_of(type(method.__self__))), {getattr(method, "__name__", "")}
    while new := {at for name, it in methods if name in found for at in _names_in(it.__code__)} - found:
        found |= new
    return found


def without_guards(members: reach.Members, kind: type) -> reach.Members:
    """Leave out each flag with which a global logger sets itself up once. The next process must do that again."""
    if (counts := members.counts) is None or not (guards := _guards_of(kind)):
        return members
    return reach.Members(
        members.place, lambda name, it: (name not in guards or type(it) is not bool) and counts(name, it)
    )


@functools.cache
def _guards_of(kind: type) -> set[str]:
    codes = (it.__code__ for name, it in _methods_of(kind) if name != "__init__")
    setups = (it for it in codes if any(names.issubset(it.co_names) for names in _SETUPS))
    return {it.argval for code in setups for it in dis.get_instructions(code) if it.opname == "STORE_ATTR"}


@functools.lru_cache(maxsize=4096)
def globals_in(code: CodeType) -> frozenset[str]:
    """Return the variables of a module that some code and its inner functions read."""
    own = frozenset(it.argval for it in dis.get_instructions(code) if it.opname == "LOAD_GLOBAL")
    return own.union(*(globals_in(it) for it in code.co_consts if isinstance(it, CodeType)))


def _names_in(code: CodeType) -> set[str]:
    return set(code.co_names).union(*(_names_in(it) for it in code.co_consts if isinstance(it, CodeType)))


def _read_by(function: FunctionType) -> Iterator[tuple[str, Any]]:
    place, code = function.__globals__, function.__code__
    if not statics.is_own(module := place.get("__name__")):
        return
    for name in sorted(globals_in(code) & place.keys()):
        yield f"{module}.{name}", (value := place[name])
        if type(value) is ModuleType and statics.is_own(value.__name__):
            yield from ((f"{value.__name__}.{it}", vars(value)[it]) for it in sorted(_names_in(code) & {*vars(value)}))


def _methods_of(kind: Any) -> Iterator[tuple[str, FunctionType]]:
    for base in (it for it in kind.__mro__ if statics.is_own(getattr(it, "__module__", None))):
        for name, it in vars(base).items():
            function = it.fget if type(it) is property else it
            function = it.__func__ if type(it) in (staticmethod, classmethod) else function
            if type(function) is FunctionType:
                yield name, function
