"""docs/design.md is complete: every rule that code and tests name stands in it, and what it points to exists."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

from tests.paths import ROOT

DESIGN = (ROOT / "docs/design.md").read_text()
GLOSSARY = (ROOT / "docs/glossary.md").read_text()
RULES = [
    [cell.strip() for cell in row.split("|")[1:-1]]
    for row in DESIGN.splitlines()
    if row.count("|") == 6 and row[2].isupper()
]
CATALOGUE = {cells[0] for cells in RULES} | set(re.findall(r"^\| ([A-Z][\w -]+) \| [^|]+ \|$", DESIGN, re.MULTILINE))
# A module's first sentence ends with the rules that it is about: "... (Offer, Members first)."
NAMED = re.compile(r"\(([A-Z][\w -]*(?:, [A-Z][\w -]*)*)\)\.$")


def _about_rules() -> list[Path]:
    return [*(ROOT / "rendezvousd/core/rules").glob("[a-z]*.py"), *(ROOT / "tests/unit").glob("test_rules_*.py")]


@pytest.mark.parametrize("path", _about_rules(), ids=lambda path: path.name)
def test_a_module_names_its_rules_as_the_catalogue_does(path: Path) -> None:
    first_line = (ast.get_docstring(ast.parse(path.read_text())) or "").partition("\n")[0]
    named = NAMED.search(first_line)
    assert named is not None, f"{path.name}: end the first sentence with (Rule, Rule)"
    assert set(named[1].split(", ")) <= CATALOGUE


def test_complaints_of_the_simulation_name_rules() -> None:
    code = "".join(path.read_text() for path in (ROOT / "tests/sim/world").glob("*.py"))
    named = set(re.findall(r'fail\(\s*"([A-Z][^"]*)",', code))
    assert len(named) > 10
    assert named <= CATALOGUE


@pytest.mark.parametrize("cells", RULES, ids=lambda cells: cells[0])
def test_a_rule_is_where_the_catalogue_says(cells: list[str]) -> None:
    path, _, function = cells[3].strip("`").partition(":")
    tree = ast.parse((ROOT / path).read_text())
    functions = {node.name for node in ast.walk(tree) if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef))}
    assert function in functions
    assert (ROOT / cells[4].strip("`")).is_file()


@pytest.mark.parametrize("text", [DESIGN, GLOSSARY], ids=["design", "glossary"])
def test_every_path_exists(text: str) -> None:
    paths = re.findall(r"`(\w+/[\w/]+(?:\.\w+)?)", text)
    bases = (ROOT, ROOT / "rendezvousd", ROOT / "client/rdzv", ROOT / "client/rdzv/node")
    missing = [path for path in paths if not any((base / path).exists() for base in bases)]
    assert len(paths) > 10
    assert missing == []
