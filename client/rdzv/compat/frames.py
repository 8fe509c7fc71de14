"""The frames of running functions. Other modules may keep and compare a frame, but read it only through this one."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from types import CodeType, FrameType
from typing import Any

_OPTIMIZED, _GENERATOR = 0x1, 0x20  # flags of code; `import rdzv` would take longer with the module `inspect`


def caller(depth: int = 1) -> FrameType:
    """Return the frame this many calls above the function that asks."""
    return sys._getframe(depth + 1)


def stack(first: FrameType | None = None) -> Iterator[FrameType]:
    """Return the frames from this one outwards. None: from that of the function that asks."""
    return _outwards(first or sys._getframe(1))


def _outwards(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        frame = frame.f_back


def summaries() -> list[Any]:
    """Return the file, the line and the function of each frame of the function that asks, the outermost first."""
    import traceback

    return list(traceback.extract_stack(sys._getframe(1)))


def of_error(error: BaseException) -> Iterator[FrameType]:
    """Yield the frames that an exception has passed, the outermost first."""
    entry = error.__traceback__
    while entry is not None:
        yield entry.tb_frame
        entry = entry.tb_next


def of_threads() -> dict[int, FrameType]:
    """Return the innermost frame of each thread, by its id."""
    return sys._current_frames()


def of_generator(generator: Any) -> FrameType | None:
    """Return the frame of a generator. None: it has ended."""
    return generator.gi_frame  # type: ignore[no-any-return]


def module_of(frame: FrameType, default: str | None = None) -> Any:
    """Return the name of the module whose code a frame runs."""
    return frame.f_globals.get("__name__", default)


def function_of(frame: FrameType) -> str:
    return frame.f_code.co_name


def file_of(frame: FrameType) -> str:
    return frame.f_code.co_filename


def line_of(frame: FrameType) -> int:
    return frame.f_lineno


def position_of(frame: FrameType) -> tuple[CodeType, int]:
    """Return the code of a frame, and the offset of its present instruction."""
    return frame.f_code, frame.f_lasti


def is_generator(frame: FrameType) -> bool:
    return bool(frame.f_code.co_flags & _GENERATOR)


def is_function(frame: FrameType) -> bool:
    """Return False for the body of a module or a class."""
    return bool(frame.f_code.co_flags & _OPTIMIZED)


def arguments_of(frame: FrameType) -> tuple[str, ...]:
    """Return the names of a function's arguments, without `*args` and `**kwargs`."""
    return frame.f_code.co_varnames[: frame.f_code.co_argcount + frame.f_code.co_kwonlyargcount]


def variables_of(frame: FrameType) -> tuple[str, ...]:
    """Return the names of all variables of a function, also of those that have no value yet."""
    return *frame.f_code.co_varnames, *frame.f_code.co_cellvars, *frame.f_code.co_freevars


def is_of_closure(frame: FrameType, name: str) -> bool:
    """Return whether a variable belongs to an enclosing function."""
    return name in frame.f_code.co_freevars


def globals_of(frame: FrameType) -> dict[str, Any]:
    return frame.f_globals


def locals_of(frame: FrameType) -> dict[str, Any]:
    """Return the variables of a frame. Use `assign` to change them; see also `release_locals`."""
    return frame.f_locals


def release_locals(found: Any) -> None:
    """Before Python 3.13 a frame keeps this copy of its variables, and with it the activations of the last step. The
    script has the same copy if it keeps a result of `locals()`."""
    if type(found) is dict and sys.getrefcount(found) <= 4 + (sys.version_info < (3, 11)) and sys.gettrace() is None:
        found.clear()


def copy_of_locals(frame: FrameType) -> dict[str, Any]:
    """Return the variables of a frame in a new dictionary. The frame keeps no further reference to their values."""
    found = locals_of(frame)
    variables = dict(found)
    if is_function(frame):
        release_locals(found)
    return variables


def assign(frame: FrameType, values: Mapping[str, object]) -> None:
    """Change variables of a running function, or of a generator."""
    frame.f_locals.update(values)
    if sys.version_info < (3, 13):  # since then, that mapping writes to the frame
        import ctypes  # not at `import rdzv`

        ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), 0)
