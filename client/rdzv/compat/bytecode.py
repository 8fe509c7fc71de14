"""What the code of a function reads and assigns. Other modules may keep and compare code, but not look into it."""

from __future__ import annotations

import dis
import functools
from collections.abc import Iterator
from types import CellType, CodeType, FrameType
from typing import Any

_STORE_ATTR = dis.opmap["STORE_ATTR"]


def code_of(function: object) -> Any:
    """Return the code of a function. None: this is something else."""
    return getattr(function, "__code__", None)


def first_line_of(function: Any) -> int:
    return int(function.__code__.co_firstlineno)


def closure_of(function: Any) -> dict[str, object]:
    """Return the variables of enclosing functions that a function uses."""
    return dict(
        zip(function.__code__.co_freevars, (it.cell_contents for it in function.__closure__ or ()), strict=True)
    )


def scopes_of(function: Any) -> tuple[dict[str, Any], dict[str, CellType]]:
    """Return the variables of a function's module, and the cells of its closure that have a value."""
    cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
    return function.__globals__, {name: cell for name, cell in cells if cell != CellType()}


def texts_in(code: CodeType) -> set[str]:
    """Return its constant strings, with the keywords of its calls."""
    constants = (part for value in code.co_consts for part in (value if type(value) is tuple else [value]))
    return {constant for constant in constants if type(constant) is str}


def own_names_of(function: Any) -> tuple[str, ...]:
    """Return the global variables and the attributes that a function uses, without its inner functions."""
    return tuple(function.__code__.co_names)


def inner_of(code: CodeType) -> list[CodeType]:
    """Return the code of the functions that are defined directly in this one."""
    return [it for it in code.co_consts if isinstance(it, CodeType)]


def named_in(function: object, name: str) -> list[CodeType]:
    """Return the code of all functions with this name in a function, at any depth, that have no closure."""
    found = [] if (own := code_of(function)) is None else [own]
    for code in found:
        found += inner_of(code)
    return [it for it in found if it.co_name == name and not it.co_freevars]


def arguments_of(code: CodeType, operation: str) -> frozenset[str]:
    """Return the names that the instructions of one kind have."""
    return frozenset(it.argval for it in dis.get_instructions(code) if it.opname == operation)


@functools.lru_cache(maxsize=4096)
def globals_in(code: CodeType) -> frozenset[str]:
    """Return the variables of a module that some code and its inner functions read."""
    own = arguments_of(code, "LOAD_GLOBAL")
    return own.union(*map(globals_in, inner_of(code)))


def names_in(code: CodeType) -> set[str]:
    """Return the global variables and the attributes that some code and its inner functions use."""
    return set(code.co_names).union(*map(names_in, inner_of(code)))


@functools.lru_cache(maxsize=256)
def variables_assigned_in(code: CodeType) -> list[str]:
    stores = (it.argval for it in dis.get_instructions(code) if it.opname.startswith(("STORE_FAST", "STORE_DEREF")))
    return sorted({it[0] if type(it) is tuple else it for it in stores})


def attributes_assigned_in(code: CodeType) -> Iterator[str]:
    words = code.co_code  # the module `dis` would take a tenth of a second for a Trainer
    for at in (at for at in range(2, len(words), 2) if words[at] == _STORE_ATTR):
        yield code.co_names[words[at + 1] + 256 * words[at - 1] * (words[at - 2] == dis.EXTENDED_ARG)]


def loop_variables_at(code: CodeType, offset: int) -> Iterator[str]:
    """Yield the variables of the `for` statements around an instruction."""
    is_target = False
    for it in dis.get_instructions(code):
        if it.opname == "FOR_ITER":
            is_target = it.offset + 2 < offset < it.argval
        elif is_target and it.opname.startswith("STORE_"):
            yield from it.argval[: it.opname.count("STORE")] if isinstance(it.argval, tuple) else [it.argval]
        elif not it.opname.startswith(("UNPACK_", "EXTENDED_ARG")):
            is_target = False


def variables_of_next_item(code: CodeType, offset: int) -> Iterator[str]:
    """Yield the variables of the `for` statement that fetches an item at this instruction, and of those around it."""
    while code.co_code[offset] == dis.EXTENDED_ARG:  # Python 3.10 stays on the prefix of a long loop
        offset += 2
    return loop_variables_at(code, offset + 4)


_SIGNS = {"BINARY_ADD": "+", "INPLACE_ADD": "+", "BINARY_MULTIPLY": "*", "BINARY_SUBTRACT": "-", "BINARY_SUBSCR": "[]"}


def sums_in(code: CodeType) -> Iterator[tuple[str, ...]]:
    """Yield the names in each sum of several variables, attributes or items, such as `args.start + 2 * index + 1`."""
    operands: list[list[str]] = []
    key = None  # the text that the last instruction has loaded
    for instruction in dis.get_instructions(code):
        operation = instruction.opname
        argument = instruction.argval
        sign = _SIGNS.get(operation) or instruction.argrepr.rstrip("=") * (operation == "BINARY_OP")
        if operation.startswith(("LOAD_FAST", "LOAD_NAME", "LOAD_GLOBAL", "LOAD_DEREF")):
            operands += ([name] for name in (argument if isinstance(argument, tuple) else [argument]))
        elif operation in ("LOAD_CONST", "LOAD_SMALL_INT"):
            operands.append([])
        elif operation == "STORE_FAST_LOAD_FAST":
            operands = [[argument[1]]]
        elif operation == "LOAD_ATTR" and operands and len(operands[-1]) == 1:
            operands[-1][0] += f".{argument}"
        elif sign == "[]" and key is not None and len(operands) >= 2 and len(operands[-2]) == 1:
            operands[-2:] = [[f"{operands[-2][0]}.{key}"]]
        elif len(operands) >= 2 and (sign in ("+", "*") or (sign == "-" and not operands[-1])):
            is_sum = sign == "+" and all(operands[-2:])
            operands[-2:] = [operands[-2] + operands[-1]]
            if is_sum:
                yield tuple(operands[-1])
        elif operation != "EXTENDED_ARG":
            operands = []
        key = argument if operation == "LOAD_CONST" and isinstance(argument, str) else None


def breaks(frame: FrameType) -> bool:
    """Return whether the script leaves its loop with `break` or `return`, and not with an exception."""
    return dis.opname[frame.f_code.co_code[frame.f_lasti]].startswith(("POP_", "RETURN_"))


def calls_iter(frame: FrameType) -> bool:
    """Return whether the script may keep the iterator that it is making."""
    return "iter" in frame.f_code.co_names and frame.f_code.co_code[frame.f_lasti] != dis.opmap["GET_ITER"]
