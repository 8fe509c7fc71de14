"""The variables of the functions around a loop, as far as a later line can read their present values.

The bytecode shows which ones these are. So a list of losses is carried, and the outputs of the last forward pass are
not. Numbers and short texts are carried in any case, so that no error of this analysis can lose a counter.
"""

from __future__ import annotations

import ctypes
import dis
import functools
import gc
import inspect
import sys
import traceback
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import pairwise
from types import CodeType, FrameType, GeneratorType
from typing import Any

from rdzv.observer.codec import OVER_SEQUENCES, PROCESS_LOCAL
from rdzv.observer.policy import TEXT_MAX, WRAPPERS, is_foreign, is_library
from rdzv.observer.reach import release_locals
from rdzv.observer.uses import globals_in
from rdzv.state.tensors import CONSTANT

_ENDS = ("RETURN_VALUE", "RETURN_CONST", "RAISE_VARARGS", "RERAISE", "JUMP_FORWARD", "JUMP_BACKWARD", "JUMP_ABSOLUTE")
_JUMPS = frozenset((*dis.hasjrel, *dis.hasjabs))
_OF_VARIABLES = ("LOAD_FAST", "LOAD_NAME", "DELETE_FAST", "DELETE_NAME", "STORE_FAST", "STORE_NAME")
_OF_CELLS = ("LOAD_CLOSURE", "LOAD_DEREF", "DELETE_DEREF", "STORE_DEREF")


class Variables:
    """`values` has them by name, from the script's present function out to the last of `callers` that still runs."""

    def __init__(self, callers: Sequence[FrameType]) -> None:
        running = (it for it, _ in traceback.walk_stack(sys._getframe()))
        frames = [it for it in running if it in callers or not is_foreign(it.f_globals.get("__name__"))]
        self.frames = frames[: 1 + max((at for at, it in enumerate(frames) if it in callers), default=0)]
        self.values: dict[str, Any] = {}
        self._places: dict[str, tuple[FrameType | dict[str, Any], str]] = {}
        self.read()

    def read(self, *, may_end: bool = False) -> None:
        """`may_end`: the loop that is fetching its next item need not get one."""
        modules: dict[int, tuple[dict[str, Any], Collection[str]]] = {}
        for at, frame in enumerate(self.frames):
            code, place = frame.f_code, frame.f_globals
            live = live_at(code, frame.f_lasti, may_end or at > 0)
            if code.co_name == "<module>":
                modules[id(place)] = place, live
                continue
            modules.setdefault(id(place), (place, place))
            found, names = frame.f_locals, (*code.co_varnames, *code.co_cellvars, *code.co_freevars)
            self._take(frame, found, names, live, f"{code.co_name}." * (at > 0))
            release_locals(found)
        for place, read in modules.values():
            is_innermost = self.frames[0].f_code.co_name == "<module>" and place is self.frames[0].f_globals
            self._take(place, place, list(place), read, "" if is_innermost else f"{place.get('__name__')}.")

    def assigned_since(self, earlier: Variables) -> dict[str, Any]:
        """Return the variables that have been assigned since the other ones were read: their value then, or
        PROCESS_LOCAL."""
        places = ((earlier._places[key], it) for key, it in earlier.values.items() if key in earlier._places)
        old = {(id(owner), name): it for (owner, name), it in places}
        found = ((key, it, *self._places[key]) for key, it in self.values.items())
        return {
            key: was for key, it, owner, name in found if (was := old.get((id(owner), name), PROCESS_LOCAL)) is not it
        }

    def write(self) -> None:
        """Give the script the present `values`."""
        for key, value in self.values.items():
            owner, name = self._places.get(key) or (self.frames[0].f_globals, key.rpartition(".")[2])
            if isinstance(owner, dict):
                owner[name] = value
            else:
                _assign(owner, name, value)

    def _take(
        self, owner: FrameType | dict[str, Any], found: Any, names: Iterable[str], live: Collection[str], prefix: str
    ) -> None:
        """The `live` ones come first and in their order, which decides the name of an object that several have."""
        for name, is_live in (dict.fromkeys(live, True) | {it: False for it in names if it not in live}).items():
            if not name.startswith(("__", "@", ".")):
                self._places[key := prefix + name] = owner, name
                if name in found and (is_live or _is_small(found[name])):
                    self.values[key] = found[name]
                elif name not in found or _is_small(self.values.get(key)):
                    self.values.pop(key, None)


class Arguments:
    """What an iterable was made of, which no variable need have. `values` has the arguments of generators that have not
    begun. `held` has all else, which cannot be replaced. `used` has all that those generators may read."""

    def __init__(self, iterable: object, variables: dict[str, Any]) -> None:
        self._shared = {(key.rpartition(".")[2], id(it)) for key, it in variables.items()}  # through closures
        self.values: dict[str, Any] = {}
        self._places: dict[str, tuple[FrameType, str, Any, bool]] = {}
        self.used: list[object] = []
        self.held = tuple(self._unwrapped(iterable, WRAPPERS))
        self.parts = self.values, self.held

    def write(self) -> None:
        for key, (frame, name, first, is_iterated) in self._places.items():
            if (value := self.values.get(key, first)) is not first:
                _assign(frame, name, iter(value) if is_iterated else value)

    def _unwrapped(self, value: Any, depth: int) -> Iterator[object]:
        parts, package = list[Any](), type(value).__module__.partition(".")[0]
        if not _is_wrapper(value):
            # The script may begin a range after its own checkpoint; see `LoopResumer.begin_pass`.
            yield from [value] if type(value) not in (*CONSTANT, range) else []
        elif package == "tqdm":
            parts = [getattr(value, "iterable", None)]
        elif type(value) is not GeneratorType:
            found = gc.get_referents(value) if package in ("builtins", "itertools") else []
            parts = [part for it in found for part in (it if type(it) is tuple and it and _is_wrapper(it[0]) else [it])]
        elif (frame := value.gi_frame) is not None and inspect.getgeneratorstate(value) == inspect.GEN_CREATED:
            self.used += (*frame.f_locals.values(), *map(frame.f_globals.get, sorted(globals_in(frame.f_code))))
            parts = [it for name, it in list(frame.f_locals.items()) if not self._take(frame, name, it)]
        for it in parts if depth else ():
            yield from self._unwrapped(it, depth - 1)

    def _take(self, frame: FrameType, name: str, value: Any) -> bool:
        """Return False for a wrapper."""
        if is_iterated := type(value) in OVER_SEQUENCES and not any(value.__reduce__()[2:]):
            value = value.__reduce__()[1][0]
        is_shared = name in frame.f_code.co_freevars and (name, id(value)) in self._shared
        if not _is_wrapper(value) and not is_shared:
            key = name + "'" * sum(it[1] == name for it in self._places.values())
            self.values[key], self._places[key] = value, (frame, name, value, is_iterated)
        return not _is_wrapper(value)


def _is_small(value: Any) -> bool:
    return type(value) in CONSTANT and (type(value) not in (str, bytes) or len(value) <= TEXT_MAX)


def _is_wrapper(value: object) -> bool:
    return hasattr(type(value), "__next__") or type(value).__module__.startswith("tqdm.")


def _assign(frame: FrameType, name: str, value: object) -> None:
    if (found := frame.f_locals).get(name, frame) is not value:
        found[name] = value
        if sys.version_info < (3, 13):  # since then, that mapping writes to the frame
            ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), 0)


def outer_counters(caller: FrameType) -> dict[str, str]:
    """Return the integers of the script's `for` statements around this call, such as an epoch or a fold."""
    found: dict[str, str] = {}
    for frame, _ in traceback.walk_stack(caller):
        if is_library(frame.f_globals.get("__name__")):
            continue
        if names := list(_targets_around(frame.f_code, frame.f_lasti)):
            known = frame.f_locals
            found = {it: str(known[it]) for it in names if type(known.get(it)) is int} | found
            if frame.f_code.co_flags & inspect.CO_OPTIMIZED:
                release_locals(known)
        if frame.f_code.co_name == "<module>":
            break
    return found


def _targets_around(code: CodeType, offset: int) -> Iterator[str]:
    is_target = False
    for it in dis.get_instructions(code):
        if it.opname == "FOR_ITER":
            is_target = it.offset + 2 < offset < it.argval
        elif is_target and it.opname.startswith("STORE_"):
            yield from it.argval[: it.opname.count("STORE")] if isinstance(it.argval, tuple) else [it.argval]
        elif not it.opname.startswith(("UNPACK_", "EXTENDED_ARG")):
            is_target = False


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
