"""Each rule is in the docstring of its function, and what the rules and docs/internals/design.md point to exists."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support import invariants
from tests.support.paths import ROOT

DESIGN = (ROOT / "docs/internals/design.md").read_text()
GUIDES = (
    "node",
    "rescue/worker/drivers/loop",
    "rescue/frameworks",
)  # the manual leaves their docstrings to name the files
_RULE = re.compile(r'Rule "([^"]+)": .+ Why: .+ Checked in (\S+)\.')


class Rule(NamedTuple):
    name: str
    test: str


def _sources() -> dict[str, str]:
    paths = [*(ROOT / "rendezvousd").rglob("*.py"), *(ROOT / "client").rglob("*.py")]
    return {str(path.relative_to(ROOT)): text for path in sorted(paths) if 'Rule "' in (text := path.read_text())}


def _rules() -> Iterator[Rule]:
    """Yield the paragraphs of docstrings of functions that have a rule, its reason and its test."""
    for source in _sources().values():
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef)):
                for paragraph in (ast.get_docstring(node) or "").split("\n\n"):
                    if found := _RULE.fullmatch(" ".join(paragraph.split())):
                        yield Rule(found[1], found[2])


RULES = list(_rules())
INVARIANTS = re.findall(r"^- ([A-Z][\w -]+): ", invariants.__doc__ or "", re.MULTILINE)
CATALOGUE = {*(rule.name for rule in RULES), *INVARIANTS}
# A module's first sentence ends with the rules that it is about: "... (Offer, Members first)."
NAMED = re.compile(r"\(([A-Z][\w -]*(?:, [A-Z][\w -]*)*)\)\.$")


def _about_rules() -> list[Path]:
    """Return the modules in the folders of the core that have a rule or change a job, and the tests of the rules."""
    modules = (ROOT / "rendezvousd/core").glob("*/[a-z]*.py")
    tests = (ROOT / "tests/daemon/unit/core").glob("*/test_*.py")
    checking = {ROOT / rule.test for rule in RULES}
    return [
        *(path for path in modules if re.search(r'Rule "|\) -> Job:', path.read_text())),
        *(path for path in tests if path in checking or NAMED.search(_first_line(path))),
    ]


def _first_line(path: Path) -> str:
    return (ast.get_docstring(ast.parse(path.read_text())) or "").partition("\n")[0]


@pytest.mark.parametrize("path", _about_rules(), ids=lambda path: path.name)
def test_a_module_names_its_rules_as_the_catalogue_does(path: Path) -> None:
    named = NAMED.search(_first_line(path))
    assert named is not None, f"{path.name}: end the first sentence with (Rule, Rule)"
    assert set(named[1].split(", ")) <= CATALOGUE


@pytest.mark.parametrize(
    "init", sorted((ROOT / "rendezvousd").rglob("__init__.py")), ids=lambda path: str(path.parent.relative_to(ROOT))
)
def test_a_package_of_the_daemon_lists_its_modules(init: Path) -> None:
    listed = re.findall(r"^(\w+(?:\.py|/))  ", ast.get_docstring(ast.parse(init.read_text())) or "", re.MULTILINE)
    modules = [path.name for path in init.parent.glob("[a-z]*.py")]
    folders = [f"{path.name}/" for path in init.parent.glob("[a-z]*") if path.is_dir() and any(path.glob("*.*"))]
    assert sorted(listed) == sorted(modules + folders)


def test_complaints_of_the_simulation_name_rules() -> None:
    code = "".join(path.read_text() for path in (ROOT / "tests/sim/world").glob("*.py"))
    named = set(re.findall(r'fail\(\s*"([A-Z][^"]*)",', code))
    assert len(named) > 10
    assert named <= CATALOGUE


def test_each_rule_has_a_function_a_reason_and_a_test() -> None:
    begun = [name for source in _sources().values() for name in re.findall(r'Rule "([^"]+)":', source)]
    assert len(RULES) > 50
    assert sorted(begun) == sorted({rule.name for rule in RULES})
    assert [rule for rule in RULES if not (ROOT / rule.test).is_file()] == []


def test_every_path_exists() -> None:
    contributing = (ROOT / "CONTRIBUTING.md").read_text()
    guides = [ROOT / "client/rdzv" / package / "__init__.py" for package in GUIDES]
    texts = [DESIGN, contributing, *(path.read_text() for path in guides)]
    paths = re.findall(r"`(\w+/[\w/]+(?:\.\w+)?)`", "".join(texts))
    bases = [
        ROOT,
        ROOT / "rendezvousd",
        *(ROOT / "client/rdzv" / part for part in ("", "node", "rescue", "rescue/worker")),
    ]
    missing = [path for path in paths if not any((base / path).exists() for base in bases)]
    assert len(paths) > 10
    assert missing == []


def _lines(path: Path) -> int:
    files = [path] if path.is_file() else [file for file in path.rglob("*.py") if "_pb2" not in file.name]
    return sum(file.read_text().count("\n") for file in files)


def test_the_sizes_of_the_parts_are_roughly_true() -> None:
    rows = re.findall(r"^\| [^|]+ \| ([\d,]+) \| (.+) \|$", DESIGN, re.MULTILINE)
    assert len(rows) > 5
    for lines, where in rows:
        bases = (ROOT, ROOT / "client/rdzv")
        paths = [base / name for name in re.findall(r"`(\S+/)`", where) for base in bases]
        assert sum(map(_lines, paths)) == pytest.approx(int(lines.replace(",", "")), rel=0.15), where


def test_the_reading_order_has_its_length_and_stays_in_the_core() -> None:
    section = DESIGN.partition("## Reading order")[2].partition("\n## ")[0]
    (stated,) = re.findall(r"These ([\d,]+) lines", section)
    paths = re.findall(r"`(\S+\.py)`", section)
    assert sum(_lines(ROOT / path) for path in paths) == pytest.approx(int(stated.replace(",", "")), rel=0.15)
    assert all(path.startswith(("examples/", "rendezvousd/", "client/rdzv/node/")) for path in paths)
