"""Each promise of SECURITY.md has a test."""

from __future__ import annotations

import ast
import re

import pytest

from tests.support.paths import ROOT

NAMED = re.findall(r"^\| .+ \| `(tests/[\w/]+\.py):(\w+)` \|$", (ROOT / "SECURITY.md").read_text(), re.MULTILINE)


def test_there_are_promises() -> None:
    assert len(NAMED) > 10


def test_the_page_ends_with_how_to_report_a_vulnerability() -> None:
    headings = re.findall(r"^## (.+)$", (ROOT / "SECURITY.md").read_text(), re.MULTILINE)
    assert headings[-2:] == ["Supported versions", "How to report a vulnerability"]


@pytest.mark.parametrize(("path", "name"), NAMED)
def test_the_named_test_exists(path: str, name: str) -> None:
    tree = ast.parse((ROOT / path).read_text())
    assert name in {node.name for node in tree.body if isinstance(node, ast.FunctionDef)}
