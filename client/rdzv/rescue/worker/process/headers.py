"""Find files that a script empties or deletes at its start, and then opens in append mode for each row.

No descriptor shows these, so the source is read. A line counts only if each round runs it: a test such as
`if not os.path.exists(path)` is the cure.
"""

from __future__ import annotations

import ast
import operator
import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from types import FrameType
from typing import Any

from rdzv.compat import frames
from rdzv.compat.swallowed import suppress
from rdzv.rescue.worker.process import sources

_APPEND_MODES = [f"{quote}{mode}{quote}" for quote in "'\"" for mode in ("a", "a+", "at", "ab")]
_RANK_TEST = re.compile(r"(not )?[\w.]*(rank|master|main|primary)\w*(\(\))?( == 0)?|__name__ == .*", re.IGNORECASE)
_PATH_FUNCTIONS = frozenset({"join", "Path", "str"})
_UNKNOWN = (AttributeError, LookupError, TypeError)


def emptied_by(frame: FrameType) -> list[str]:
    """Return the paths of such files that a running function, or the constructor of its object, has emptied."""
    tree = sources.parse(frames.file_of(frame), _APPEND_MODES)
    appended = {ast.dump(path) for path in _opened(tree, "a")}
    if not appended:
        return []
    line = frames.line_of(frame)
    local = frames.locals_of(frame)
    in_function = {**frames.globals_of(frame), **local}
    in_constructor = {"self": local.get("self")}  # its other variables are gone
    if frames.is_function(frame):
        frames.release_locals(local)
    found = []
    for body, variables in ((_body_of(tree, frame), in_function), (_constructor_at(tree, line), in_constructor)):
        for statement in _always_run(body, line, variables):
            for path in (*_opened(statement, "w"), *_deleted(statement)):
                if ast.dump(path) in appended:
                    with suppress(*_UNKNOWN):  # only rank 0 may have its variables
                        found.append(os.path.realpath(_value_of(path, variables)))
    return found


def _constructor_at(tree: ast.Module, line: int) -> list[ast.stmt]:
    """Return the body of `__init__` in the class that has this line."""
    for node in tree.body:
        if isinstance(node, ast.ClassDef) and node.lineno <= line <= (node.end_lineno or 0):
            for method in node.body:
                if isinstance(method, ast.FunctionDef) and method.name == "__init__":
                    return method.body
    return []


def _body_of(tree: ast.Module, frame: FrameType) -> list[ast.stmt]:
    if not frames.is_function(frame):
        return tree.body
    name = frames.function_of(frame)
    line = frames.line_of(frame)
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef) and node.name == name and node.lineno <= line <= (node.end_lineno or 0):
            return node.body
    return []


def _always_run(body: Iterable[ast.stmt], line: int, variables: Mapping[str, Any]) -> Iterator[ast.AST]:
    """Yield the code before this line that the next round will run too."""
    for statement in body:
        if statement.lineno >= line:
            return
        match statement:
            case ast.With():
                yield from statement.items
                yield from _always_run(statement.body, line, variables)
            case ast.If() if _will_hold(statement.test, variables):
                yield from _always_run(statement.body, line, variables)
            case ast.Expr(value=ast.Call()) | ast.Assign(value=ast.Call()):
                yield statement
            case _:
                pass


def _will_hold(test: ast.expr, variables: Mapping[str, Any]) -> bool:
    """Return whether a test asks only for the rank, for a file that exists, or for a `resume` option that is off."""
    if _RANK_TEST.fullmatch(ast.unparse(test)):
        return True
    match test:
        case ast.BoolOp(op=ast.And()):
            return all(_will_hold(part, variables) for part in test.values)
        case ast.Call():
            return sources.last_name(test.func) in ("exists", "isfile", "is_file")
        case ast.UnaryOp(op=ast.Not(), operand=ast.Attribute(attr=option)) if "resume" in option:
            with suppress(*_UNKNOWN):
                return _value_of(test.operand, variables) is False
            return False
        case _:
            return False


def _deleted(code: ast.AST) -> Iterator[ast.expr]:
    """Yield the expressions of the paths that this code deletes."""
    for node in ast.walk(code):
        match node:
            case (
                ast.Call(func=ast.Attribute(value=ast.Name(id="os"), attr="remove" | "unlink"), args=[path])
                | ast.Call(func=ast.Attribute(value=path, attr="unlink"))
            ):
                yield path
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
