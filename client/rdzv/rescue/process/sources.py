"""The source code of the script. Without it, as for a `.pyc` file, nothing is found."""

from __future__ import annotations

import ast
import linecache
import warnings
from collections.abc import Iterable
from types import FrameType

from rdzv.compat import frames
from rdzv.compat.swallowed import suppress
from rdzv.observer import policy


def running() -> list[FrameType]:
    """Return the frames of this thread that run the script's own code."""
    return [frame for frame in frames.stack() if not policy.is_library(frames.module_of(frame))]


def parse(path: str, words: Iterable[str]) -> ast.Module:
    """Return the syntax tree of a file. To save time, it is empty unless the file has one of these words."""
    text = "".join(linecache.getlines(path))
    if any(word in text for word in words):
        with suppress(SyntaxError, ValueError), warnings.catch_warnings():  # it may have been edited since its import
            warnings.simplefilter("ignore")  # the import has printed them
            return ast.parse(text)
    return ast.Module(body=[], type_ignores=[])


def last_name(node: ast.AST) -> str:
    """Return `x` for `x`, `a.x` and `a["x"]`, and an empty text for all else."""
    match node:
        case ast.Name(id=name) | ast.Attribute(attr=name) | ast.Subscript(slice=ast.Constant(value=str(name))):
            return name
        case _:
            return ""
