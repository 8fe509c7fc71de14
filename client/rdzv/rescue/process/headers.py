"""Find files that a script empties at its start, as for a header, and then opens in append mode for each row.

No descriptor shows these, so the source is read. A line counts only if each round runs it: a test such as
`if not os.path.exists(path)` is the cure.
"""

from __future__ import annotations

import ast
import operator
import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from types import FrameType
from typing import Any

from rdzv.compat import frames
from rdzv.rescue.process import sources

_APPEND_MODES = [f"{quote}{mode}{quote}" for quote in "'\"" for mode in ("a", "a+", "at", "ab")]
_RANK_TEST = re.compile(r"(not )?[\w.]*(rank|master|main|primary)\w*(\(\))?( == 0)?|__name__ == .*", re.IGNORECASE)
_PATH_FUNCTIONS = frozenset({"join", "Path", "str"})


def emptied_by(frame: FrameType) -> list[str]:
    """Return the paths of such files that a running function has emptied before its present line."""
    tree = sources.parse(frames.file_of(frame), _APPEND_MODES)
    appended = {ast.dump(path) for path in _opened(tree, "a")}
    found = []
    for statement in _always_run(_body_of(tree, frame), frames.line_of(frame)) if appended else ():
        for path in _opened(statement, "w"):
            if ast.dump(path) in appended:
                found += _evaluate(path, frame)
    return found


def _body_of(tree: ast.Module, frame: FrameType) -> list[ast.stmt]:
    if not frames.is_function(frame):
        return tree.body
    name = frames.function_of(frame)
    line = frames.line_of(frame)
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef) and node.name == name and node.lineno <= line <= (node.end_lineno or 0):
            return node.body
    return []


def _always_run(body: Iterable[ast.stmt], line: int) -> Iterator[ast.AST]:
    """Yield the code before this line that depends on no condition other than the rank."""
    for statement in body:
        if statement.lineno >= line:
            return
        match statement:
            case ast.With():
                yield from statement.items
                yield from _always_run(statement.body, line)
            case ast.If() if _RANK_TEST.fullmatch(ast.unparse(statement.test)):
                yield from _always_run(statement.body, line)
            case ast.Expr(value=ast.Call()) | ast.Assign(value=ast.Call()):
                yield statement
            case _:
                pass


def _opened(code: ast.AST, wanted: str) -> Iterator[ast.expr]:
    """Yield the expressions of the paths that this code opens with a mode that begins with `wanted`."""
    for node in ast.walk(code):
        match node:
            case ast.Call(func=ast.Attribute(value=path, attr="write_text")) if wanted == "w":
                yield path
            case (
                ast.Call(func=ast.Name(id="open"), args=[path, *rest])
                | ast.Call(func=ast.Attribute(value=path, attr="open"), args=[*rest])
            ):
                modes = [*rest[:1], *(keyword.value for keyword in node.keywords if keyword.arg == "mode")]
                if any(isinstance(mode, ast.Constant) and str(mode.value).startswith(wanted) for mode in modes):
                    yield path
            case _:
                pass


def _evaluate(path: ast.expr, frame: FrameType) -> list[str]:
    """Return the value of a path, or nothing if it is not known. Only rank 0 may have its variables."""
    found = []
    variables = frames.locals_of(frame)
    with suppress(AttributeError, LookupError, TypeError):
        found.append(os.path.realpath(_value_of(path, {**frames.globals_of(frame), **variables})))
    if frames.is_function(frame):
        frames.release_locals(variables)
    return found


def _value_of(node: ast.expr, variables: Mapping[str, Any]) -> Any:
    """Compute the usual forms of a path, without calling a function of the script. Raises LookupError for others."""
    value_of = partial(_value_of, variables=variables)
    match node:
        case ast.Constant() | ast.Name():
            return variables[node.id] if isinstance(node, ast.Name) else node.value
        case ast.Attribute():
            return getattr(value_of(node.value), node.attr)
        case ast.JoinedStr():
            return "".join(map(value_of, node.values))
        case ast.FormattedValue(format_spec=None):
            return str(value_of(node.value))
        case ast.BinOp(op=ast.Add() | ast.Div()):
            join: Callable[[Any, Any], Any] = operator.add if isinstance(node.op, ast.Add) else os.path.join
            return join(value_of(node.left), value_of(node.right))
        case ast.Call() if sources.last_name(node.func) in _PATH_FUNCTIONS:
            return os.path.join(*map(value_of, node.args))
        case _:
            raise LookupError(ast.unparse(node))
