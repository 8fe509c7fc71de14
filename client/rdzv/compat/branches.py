"""Which lines of some functions depend on a test of one name, according to their bytecode."""

from __future__ import annotations

import dis
from collections.abc import Container
from itertools import pairwise
from types import CodeType
from typing import NamedTuple

from rdzv.compat.bytecode import arguments_of

_STATEMENT_ENDS = ("STORE_", "POP_TOP", "RETURN_", "FOR_ITER")


class FlagAssignment(NamedTuple):
    """The lines that run after a test of a flag and assign it, with the functions that they call."""

    names: frozenset[str]
    has_import: bool
    is_private: bool  # only its getter, its writers and their callers read the flag
    writers: frozenset[str]  # all functions that assign the flag


class Branch(NamedTuple):
    """The lines that depend on one test of a member, with the functions that they call."""

    names: frozenset[str]
    assigned: frozenset[str]  # attributes, keys and global variables
    variables: frozenset[str]  # the local ones that they assign
    calls: int  # whose result is not used, apart from those functions
    pairs: frozenset[tuple[str, str]]  # such as a module and its function; not in a function that has its own guard

    def assigns(self, name: str) -> bool:
        return name in self.assigned or name in self.variables


def around_flag(codes: list[CodeType], name: str, *, is_global: bool) -> FlagAssignment | None:
    """The flag is a global variable or an attribute. None: no code assigns it."""
    store = "STORE_GLOBAL" if is_global else "STORE_ATTR"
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
    return FlagAssignment(names, any(it.opname == "IMPORT_NAME" for it in lines), is_private, frozenset(callers))


def at_reads(codes: list[CodeType], name: str, with_locals: Container[CodeType]) -> list[Branch | None]:
    """Return one for each read of a name. None: that read is no test. Local variables count only in `with_locals`."""
    found: list[Branch | None] = []
    for code in codes:
        if name not in (*code.co_names, *code.co_consts, *code.co_varnames, *code.co_cellvars, *code.co_freevars):
            continue
        lines = list(dis.get_instructions(code))
        for at, it in enumerate(lines):
            is_read = "LOAD_" in it.opname and it.opname != "LOAD_CLOSURE" and name in _words(it)
            if is_read and lines[at + 1].opname != "STORE_SUBSCR" and (code in with_locals or "FAST" not in it.opname):
                found.append(_branch(name, code, tested, codes) if (tested := _tested(lines[at:])) else None)
    return found


def _tested(lines: list[dis.Instruction]) -> list[dis.Instruction]:
    """Return the `if` whose test begins with the first instruction, and all that it can skip. Empty: there is none."""
    test = next((it for it in lines[1:] if it.opname.startswith(("POP_JUMP", *_STATEMENT_ENDS))), lines[0])
    if not test.opname.startswith("POP_JUMP"):
        return []
    jumps = {it.offset: it.argval for it in lines if it.opcode in (*dis.hasjrel, *dis.hasjabs)}
    end, last = test.offset + 1, lines[-1].offset
    for it in lines:
        if it.offset < end and (target := jumps.get(it.offset)) is not None:
            loop_end = max((at for at, to in jumps.items() if to == target), default=end)
            end = max(end, target, loop_end if target < it.offset else 0)
        elif it.offset < end and it.opname.startswith("RETURN_"):
            end = last
    return [it for it in lines if it.offset < end]


def _branch(name: str, code: CodeType, lines: list[dis.Instruction], codes: list[CodeType]) -> Branch:
    own, called = lines, set[str]()
    while new := (_names(lines) - called) & {it.co_name for it in codes if it is not code}:
        called |= new
        lines = [*lines, *(line for it in codes if it.co_name in new for line in dis.get_instructions(it))]
    procedures = {it.co_name for it in codes if it.co_name in called and _returns_nothing(it)}
    names = frozenset(word for it in lines for word in _words(it))
    keys = (str(key.argval) for key, it in pairwise(lines) if it.opname in ("STORE_SUBSCR", "STORE_SLICE"))
    local = (_words(it)[0] for it in own if it.opname.startswith(("STORE_FAST", "STORE_NAME")))
    others = (it.argval for it in lines if it.opname in ("STORE_ATTR", "STORE_GLOBAL", "STORE_DEREF"))
    calls = sum(it.opname.startswith("CALL") and after.opname == "POP_TOP" for it, after in pairwise(lines))
    near = own + [at for it in codes if it.co_name in called and name in it.co_names for at in dis.get_instructions(it)]
    return Branch(
        pairs=frozenset(it for it in pairwise(at.argval for at in near) if type(it[0]) is type(it[1]) is str),
        names=names,
        assigned=frozenset((*keys, *others)),
        variables=frozenset(local),
        calls=calls - len(procedures),
    )


def _returns_nothing(code: CodeType) -> bool:
    pairs = pairwise(dis.get_instructions(code))
    return all(it.opname == "LOAD_CONST" for it, after in pairs if after.opname == "RETURN_VALUE")


def _words(line: dis.Instruction) -> tuple[str, ...]:
    """Return the names and texts of an instruction. Since Python 3.13, one can have two variables."""
    if type(line.argval) is tuple and "FAST" in line.opname:
        return line.argval
    return (line.argval,) if type(line.argval) is str else ()


def _around(code: CodeType, store: str, name: str) -> tuple[list[dis.Instruction], list[dis.Instruction]]:
    """Return the instructions before the first assignment of a name, and those of its innermost `if` or function."""
    found = list(dis.get_instructions(code))
    at = next(it.offset for it in found if it.opname == store and it.argval == name)
    jumps = [(it.offset, it.argval) for it in found if it.opname.startswith("POP_JUMP") and it.offset < at < it.argval]
    start, end = max(jumps, default=(0, len(code.co_code)))
    return [it for it in found if it.offset < at], [it for it in found if start <= it.offset < end]


def _names(lines: list[dis.Instruction]) -> frozenset[str]:
    return frozenset(it.argval for it in lines if it.opcode in dis.hasname)
