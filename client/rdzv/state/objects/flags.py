"""Which code a flag of the script guards, according to its bytecode."""

from __future__ import annotations

import dis
import functools
import inspect
import sys
from types import CodeType, FunctionType
from typing import NamedTuple

from rdzv.state.objects.uses import arguments_of, methods_of

# Calls that set a process up, and leave no handle in the script's objects.
_SETUPS = {"makedirs", "mkdir", "addHandler", "basicConfig", "dictConfig", "import_module"}
_TRACKERS = ({"wandb", "init"}, {"start_run"})


class GuardedCode(NamedTuple):
    """The lines that run after a test of a flag and assign it, with the functions that they call."""

    names: frozenset[str] = frozenset()
    has_import: bool = False
    is_setup: bool = False  # they make a folder or begin a log, and the flag has no other use


@functools.lru_cache(maxsize=4096)
def guarded_by(owner: type | str | None, name: str) -> GuardedCode | None:
    """`owner` is a class, or the name of a module. None: no code of the owner assigns this flag."""
    store = "STORE_GLOBAL" if isinstance(owner, str) else "STORE_ATTR"
    codes = _codes_of(owner)
    if not (writers := [it for it in codes if name in it.co_names and name in arguments_of(it, store)]):
        return None
    tests = {name, *(it.co_name for it in codes if it.co_names == (name,) and it not in writers)}  # or its getter
    readers = [it for it in codes if it not in writers and not tests.isdisjoint(it.co_names)]
    lines = []
    for code in writers:
        before, branch = _around(code, store, name)
        if not tests.isdisjoint(_names(before)) or any(code.co_name in it.co_names for it in readers):
            lines += branch
    called = _names(lines)
    lines += (line for it in codes if it.co_name in called for line in dis.get_instructions(it))
    names, callers = _names(lines), {it.co_name for it in writers}
    is_private = all(it.co_name in tests or not callers.isdisjoint(it.co_names) for it in readers)
    is_setup = (is_private and not _SETUPS.isdisjoint(names)) or any(it <= names for it in _TRACKERS)
    return GuardedCode(names, any(it.opname == "IMPORT_NAME" for it in lines), is_setup)


def _codes_of(owner: type | str | None) -> list[CodeType]:
    members = list(getattr(sys.modules.get(owner), "__dict__", {}).values()) if isinstance(owner, str) else [owner]
    members += [it for of in members if issubclass(type(of), type) for name, it in methods_of(of) if name != "__init__"]
    return [getattr(inspect.unwrap(it), "__code__", it.__code__) for it in members if type(it) is FunctionType]


def _around(code: CodeType, store: str, name: str) -> tuple[list[dis.Instruction], list[dis.Instruction]]:
    """Return the instructions before the first assignment of a name, and those of its innermost `if` or function."""
    found = list(dis.get_instructions(code))
    at = next(it.offset for it in found if it.opname == store and it.argval == name)
    jumps = [(it.offset, it.argval) for it in found if it.opname.startswith("POP_JUMP") and it.offset < at < it.argval]
    start, end = max(jumps, default=(0, len(code.co_code)))
    return [it for it in found if it.offset < at], [it for it in found if start <= it.offset < end]


def _names(lines: list[dis.Instruction]) -> frozenset[str]:
    return frozenset(it.argval for it in lines if it.opcode in dis.hasname)
