"""A worker logs each error that it ignores."""

import ast

import pytest

from tests.support.private_names import CLIENT

FOLDERS = ("rescue/worker", "rescue/storage/places", "rescue/storage/core", "rescue/observer", "rescue/frameworks")
FOLDERS += ("state", "api/links", "integrations")


def is_silent(node):
    if isinstance(node, ast.ImportFrom):
        return node.module == "contextlib" and any(alias.name == "suppress" for alias in node.names)
    if isinstance(node, ast.Attribute):
        return node.attr == "suppress" and ast.unparse(node.value) == "contextlib"
    if not isinstance(node, ast.ExceptHandler) or node.name:  # ruff checks that a named error is used
        return False
    inside = list(ast.walk(node))
    calls = [ast.unparse(part.func) for part in inside if isinstance(part, ast.Call)]
    is_logged = any(call.endswith(("log_swallowed", "log.debug")) for call in calls)
    return not is_logged and not any(isinstance(part, ast.Raise) for part in inside)


def silent_lines(source):
    return [node.lineno for node in ast.walk(ast.parse(source)) if is_silent(node)]


def test_no_error_is_ignored_in_silence():
    package = CLIENT / "rdzv"
    assert all((package / folder).is_dir() for folder in FOLDERS)
    found = [
        f"{path}:{line}"
        for folder in FOLDERS
        for path in (package / folder).rglob("*.py")
        for line in silent_lines(path.read_text())
    ]
    assert not found, "use suppress or log_swallowed of rdzv.compat.swallowed"


@pytest.mark.parametrize(
    ("source", "lines"),
    [
        ("from contextlib import ExitStack, suppress", [1]),
        ("with contextlib.suppress(OSError): f()", [1]),
        ("try: f()\nexcept OSError: x = 1", [2]),
        ("try: f()\nexcept OSError: log_swallowed()", []),
        ("try: f()\nexcept OSError: raise Refused from None", []),
        ("try: f()\nexcept OSError as error: report(error)", []),
    ],
)
def test_silent_lines_are_found(source, lines):
    assert silent_lines(source) == lines
