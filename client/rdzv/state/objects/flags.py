"""How the script's own code uses a flag, according to its bytecode."""

from __future__ import annotations

import dis
import functools
import sys
from enum import Enum, auto
from types import CodeType, FunctionType

from rdzv.state.objects.uses import arguments_of, methods_of

# Calls that set a process up, and leave no handle in the script's objects.
_SETUPS = {"makedirs", "mkdir", "addHandler", "basicConfig", "dictConfig", "start_run", "import_module"}


class FlagUse(Enum):
    UNKNOWN = auto()  # no code of its class or module assigns it
    SHARED = auto()  # it tells other code what to do
    PRIVATE = auto()  # it tells the code that assigns it, or the users of that code's results, whether it has run
    OF_SETUP = auto()  # the same, and that code makes a folder, begins a log or imports plugins


@functools.lru_cache(maxsize=4096)
def use_of(owner: type | str | None, name: str) -> FlagUse:
    """`owner` is a class, or the name of a module."""
    store, load = ("STORE_GLOBAL", "LOAD_GLOBAL") if isinstance(owner, str) else ("STORE_ATTR", "LOAD_ATTR")
    codes = [it for it in _codes_of(owner) if name in it.co_names]
    if not (writers := [it for it in codes if name in arguments_of(it, store)]):
        return FlagUse.UNKNOWN
    beside = [found for it in writers for found in _branch_of(it, store, name)]
    results = {it.co_name for it in writers} | {it.argval for it in beside if it.opname == store} - {name}
    readers = [it for it in codes if name in arguments_of(it, load)]
    if not readers or any(it not in writers and results.isdisjoint(it.co_names) for it in readers):
        return FlagUse.SHARED
    names = {it.argval for it in beside if it.opcode in dis.hasname}
    return FlagUse.OF_SETUP if names & _SETUPS or names >= {"wandb", "init"} else FlagUse.PRIVATE


def _codes_of(owner: type | str | None) -> list[CodeType]:
    members = list(getattr(sys.modules.get(owner), "__dict__", {}).values()) if isinstance(owner, str) else [owner]
    members += [it for of in members if issubclass(type(of), type) for name, it in methods_of(of) if name != "__init__"]
    return [it.__code__ for it in members if type(it) is FunctionType]


def _branch_of(code: CodeType, store: str, name: str) -> list[dis.Instruction]:
    """Return the instructions of the innermost `if` that assigns a name. Without one, return all."""
    found = list(dis.get_instructions(code))
    at = next(it.offset for it in found if it.opname == store and it.argval == name)
    jumps = [(it.offset, it.argval) for it in found if it.opname.startswith("POP_JUMP") and it.offset < at < it.argval]
    start, end = max(jumps, default=(0, len(code.co_code)))
    return [it for it in found if start <= it.offset < end]
