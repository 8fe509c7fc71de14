"""Which variables of a running function a later line can read, according to its bytecode."""

from __future__ import annotations

import dis
import functools
from itertools import pairwise
from types import CodeType

from rdzv.compat.bytecode import globals_in

_ENDS = ("RETURN_VALUE", "RETURN_CONST", "RAISE_VARARGS", "RERAISE", "JUMP_FORWARD", "JUMP_BACKWARD", "JUMP_ABSOLUTE")
_JUMPS = frozenset((*dis.hasjrel, *dis.hasjabs))
_OF_VARIABLES = ("LOAD_FAST", "LOAD_NAME", "DELETE_FAST", "DELETE_NAME", "STORE_FAST", "STORE_NAME")
_OF_CELLS = ("LOAD_CLOSURE", "LOAD_DEREF", "DELETE_DEREF", "STORE_DEREF")


@functools.lru_cache(maxsize=256)
def live_at(code: CodeType, offset: int, may_end: bool) -> tuple[str, ...]:
    """Return the variables that code after this instruction can read before it assigns them."""
    listing = dis.Bytecode(code)
    found = list(listing)
    after = {one.offset: [] if one.opname.startswith(_ENDS) else [other.offset] for one, other in pairwise(found)}
    handlers = {it.offset: list[int]() for it in found}
    for entry in getattr(listing, "exception_entries", ()):
        for at in handlers.keys() & range(entry.start, entry.end):
            handlers[at].append(entry.target)
    jumps = {it.offset: [it.argval] for it in found if it.opcode in _JUMPS}
    # A block such as that of `autocast` lets exceptions through, so the lines after it see only what it has assigned.
    for it in (it for it in found if it.opname == "WITH_EXCEPT_START" and "suppress" not in code.co_names):
        del jumps[min(at for at in jumps if at > it.offset)]
    live, has_grown = {it.offset: frozenset[str]() for it in found}, True
    while has_grown:
        has_grown = False
        for it in reversed(found):
            following = [*after.get(it.offset, ()), *jumps.get(it.offset, ())]
            names = _before(it, frozenset[str]().union(*(live[at] for at in following)))
            names = names.union(*(live[at] for at in handlers[it.offset]))
            has_grown, live[it.offset] = has_grown or names != live[it.offset], names
    present = next(it for it in reversed(found) if it.offset <= max(offset, 0))
    start = after[present.offset][0] if present.opname == "FOR_ITER" and not may_end else present.offset
    # Any line may call a closure that an earlier one has made. Python 3.13 loads its cells with LOAD_FAST.
    loads = (it for it in found if it.offset < offset and ("LOAD_FAST" in it.opname or it.opname == "LOAD_CLOSURE"))
    cells = {name for it in loads for name in _before(it, frozenset()) if name in code.co_cellvars}
    shared = globals_in(code) if code.co_name == "<module>" else {*cells, *code.co_freevars}
    return tuple(sorted(live[start] | shared))


def _before(instruction: dis.Instruction, live: frozenset[str]) -> frozenset[str]:
    """Since Python 3.12, a comprehension reads the variables that it hides, to assign them again at its end. Since
    3.13, an instruction can stand for two."""
    if instruction.opname.startswith(_OF_VARIABLES + _OF_CELLS):
        names = instruction.argval if isinstance(instruction.argval, tuple) else (instruction.argval,)
        verbs = [it for it in instruction.opname.split("_") if it in ("LOAD", "STORE", "DELETE")]
        for verb, name in reversed(list(zip(verbs, names, strict=False))):
            live = live - {name} if verb == "STORE" else live | {name}
    return live
