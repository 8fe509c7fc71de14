"""Which global objects and attributes the script's own code reads, according to its bytecode."""

from __future__ import annotations

import dis
import functools
import sys
from collections.abc import Iterable, Iterator
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

from rdzv.state.objects import reach, statics
from rdzv.state.tensors import CONSTANT

_SETUPS = ({"makedirs"}, {"mkdir"}, {"wandb", "init"}, {"start_run"})  # the names in a method that begins a log


def globals_of(found: Iterable[Any], seen: set[int], *, with_numbers: bool) -> Iterator[tuple[str, Any]]:
    """Yield the global objects that the code of these values reads, also through the functions that it calls, with
    their names. `seen` has the ids of the functions and classes to leave out, and gets those that are read.
    A switch, and a number if those are asked for, comes as the only member of its module."""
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
            for module, name, it in _read_by(owner):
                is_switch = type(it) in (bool, str) and name in _switches(module)
                if type(it) is FunctionType:
                    queue.append(it)
                elif is_switch or (with_numbers and type(it) in (int, float)):
                    yield f"{module}<{name}>", _variable(module, name)
                elif type(it) not in CONSTANT and not issubclass(type(it), type | ModuleType):
                    yield f"{module}.{name}", it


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
    setups = filter(_is_setup, codes)
    return {it.argval for code in setups for it in dis.get_instructions(code) if it.opname == "STORE_ATTR"}


@functools.lru_cache(maxsize=4096)
def globals_in(code: CodeType) -> frozenset[str]:
    """Return the variables of a module that some code and its inner functions read."""
    own = frozenset(it.argval for it in dis.get_instructions(code) if it.opname == "LOAD_GLOBAL")
    return own.union(*(globals_in(it) for it in code.co_consts if isinstance(it, CodeType)))


class _Only(str):
    """The `counts` of one variable."""

    __slots__ = ()

    def __call__(self, name: str, value: object) -> bool:
        return name == self and (type(value) in CONSTANT or isinstance(value, float))


def is_variable(members: reach.Members) -> bool:
    """Return whether this is a result of `globals_of`."""
    return type(members.counts) is _Only


@functools.cache
def _variable(module: str, name: str) -> reach.Members:
    return reach.Members(vars(sys.modules[module]), _Only(name))


@functools.cache
def _switches(module: str) -> set[str]:
    """Return the global variables that methods assign, as the hook of a callback does. A flag that is assigned together
    with an object, or by a plain function, usually says that the process has loaded something."""
    place, found = vars(sys.modules[module]), set[str]()
    methods = (it for kind in place.values() if issubclass(type(kind), type) for _, it in _methods_of(kind))
    codes = [it.__code__ for it in (*place.values(), *methods) if type(it) is FunctionType and it.__globals__ is place]
    for code in codes:
        codes += (it for it in code.co_consts if isinstance(it, CodeType))
        if code.co_varnames[:1] == ("self",) and dis.opmap["STORE_GLOBAL"] in code.co_code[::2] and not _is_setup(code):
            names = {it.argval for it in dis.get_instructions(code) if it.opname == "STORE_GLOBAL"}
            found |= names if all(type(place.get(it)) in (bool, str, int, float) for it in names) else set()
    return found


def _is_setup(code: CodeType) -> bool:
    return any(names.issubset(code.co_names) for names in _SETUPS)


def _names_in(code: CodeType) -> set[str]:
    return set(code.co_names).union(*(_names_in(it) for it in code.co_consts if isinstance(it, CodeType)))


def _read_by(function: FunctionType) -> Iterator[tuple[str, str, Any]]:
    place, code = function.__globals__, function.__code__
    if not statics.is_own(module := place.get("__name__", "")):
        return
    for name in sorted(globals_in(code) & place.keys()):
        yield module, name, (value := place[name])
        if type(value) is ModuleType and statics.is_own(value.__name__):
            yield from ((value.__name__, it, vars(value)[it]) for it in sorted(_names_in(code) & {*vars(value)}))


def _methods_of(kind: Any) -> Iterator[tuple[str, FunctionType]]:
    for base in (it for it in kind.__mro__ if statics.is_own(getattr(it, "__module__", None))):
        for name, it in vars(base).items():
            function = it.fget if type(it) is property else it
            function = it.__func__ if type(it) in (staticmethod, classmethod) else function
            if type(function) is FunctionType:
                yield name, function
