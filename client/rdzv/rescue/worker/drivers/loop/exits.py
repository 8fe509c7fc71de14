"""Read from a loop's source whether its step is finished where the script stops.

A resume begins with the next iteration. So it would leave out any later line of the body, such as a scheduler's step,
and would keep what the script has changed only in order to stop. Without the source, no step counts as finished.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Collection
from types import FrameType

from rdzv.compat import frames
from rdzv.rescue.worker.process import sources

_EXITS = {"exit", "leave", "SystemExit"}
_OUTPUT = {"print", "progress", "info", "debug", "warning", "flush", "sleep", "item", "get_rank"}
_SAVING = {"state_dict", "barrier", "replace", "rename", "join", "is_set"}


def asks_at_end(frame: FrameType) -> bool:
    """Return whether the frame is in the test of an `if rdzv.should_stop():` that ends the body of its loop."""
    last = _last_if(frame)
    if last is None or not _has_line(last.test, frame):
        return False
    return isinstance(last.test, ast.Call) and sources.last_name(last.test.func) == "should_stop"


def leaves_at_end(frame: FrameType, flags: Collection[str]) -> bool:
    """Return whether the frame leaves its loop for a signal, from a last `if` that does nothing else but save.

    `flags`: the names that the handler has set. Any other test may be that for the last step.
    """
    last = _last_if(frame)
    if last is None or not flags or any(isinstance(node, ast.Compare | ast.BoolOp) for node in ast.walk(last.test)):
        return False
    *before, leaving = last.body
    is_exit = not _EXITS.isdisjoint(_called_in(leaving))
    is_for_flag = any(sources.last_name(node) in flags for node in ast.walk(last.test))
    leaves = is_exit or (is_for_flag and isinstance(leaving, ast.Break | ast.Return))
    return leaves and _has_line(leaving, frame) and all(_is_harmless(line, may_save=True) for line in before)


def _last_if(frame: FrameType) -> ast.If | None:
    """Return the running statement of the body, if it is an `if` that only output follows."""
    tree = sources.parse(frames.file_of(frame), ["batches"])
    loops = [node for node in ast.walk(tree) if isinstance(node, ast.For) and _has_line(node, frame)]
    body = next((loop.body for loop in loops if "batches" in _called_in(loop.iter)), [])
    for index, statement in enumerate(body):
        if _has_line(statement, frame) and isinstance(statement, ast.If):
            rest = [*statement.orelse, *body[index + 1 :]]
            return statement if all(_is_harmless(line, may_save=False) for line in rest) else None
    return None


def _is_harmless(statement: ast.stmt, *, may_save: bool) -> bool:
    kinds = {type(node) for node in ast.walk(statement) if isinstance(node, ast.stmt | ast.NamedExpr | ast.Yield)}
    calls = _called_in(statement) - _OUTPUT
    if may_save:
        calls = {name for name in calls - _SAVING if not re.search("save|checkpoint|ckpt", name)}
    return kinds <= {ast.Expr, ast.If, ast.Pass} and not calls


def _called_in(tree: ast.AST) -> set[str]:
    return {sources.last_name(node.func) for node in ast.walk(tree) if isinstance(node, ast.Call)}


def _has_line(node: ast.stmt | ast.expr, frame: FrameType) -> bool:
    return node.lineno <= frames.line_of(frame) <= (node.end_lineno or node.lineno)
