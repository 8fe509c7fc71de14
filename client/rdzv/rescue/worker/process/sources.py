"""The source code of the script. Without it, as for a `.pyc` file, nothing is found."""

from __future__ import annotations

import ast
import linecache
import warnings
from collections.abc import Iterable
from types import FrameType

from rdzv.compat import frames
from rdzv.compat.swallowed import suppress
from rdzv.state import policy

_CHECKPOINT_ARGUMENTS = ("resume_from_checkpoint", "ckpt_path")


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


def line_of_training(frame: FrameType) -> int:
    """Return the line of a call of a trainer. Scripts often have two in one `if`: with a checkpoint, and without."""
    line = frames.line_of(frame)
    for node in ast.walk(parse(frames.file_of(frame), _CHECKPOINT_ARGUMENTS)):
        if isinstance(node, ast.If) and node.orelse and node.lineno < line <= (node.end_lineno or 0):
            calls = [_calls_of_trainers(branch) for branch in (node.body, node.orelse)]
            if [len(found) for found in calls] == [1, 1]:
                [first], [second] = calls
                is_running = any(call.lineno <= line <= (call.end_lineno or 0) for call in (first, second))
                if is_running and _without_checkpoint(first) == _without_checkpoint(second):
                    return node.lineno
    return line


def _calls_of_trainers(branch: list[ast.stmt]) -> list[ast.Call]:
    nodes = (node for statement in branch for node in ast.walk(statement))
    return [node for node in nodes if isinstance(node, ast.Call) and last_name(node.func) in ("train", "fit")]


def _without_checkpoint(call: ast.Call) -> list[str]:
    keywords = [keyword for keyword in call.keywords if keyword.arg not in _CHECKPOINT_ARGUMENTS]
    return [ast.dump(part) for part in (call.func, *call.args, *keywords)]


def last_name(node: ast.AST) -> str:
    """Return `x` for `x`, `a.x` and `a["x"]`, and an empty text for all else."""
    match node:
        case ast.Name(id=name) | ast.Attribute(attr=name) | ast.Subscript(slice=ast.Constant(value=str(name))):
            return name
        case _:
            return ""
