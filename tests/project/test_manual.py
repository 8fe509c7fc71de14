"""Messages and help texts name pages that exist. `.ci/run wheel` also runs this with the installed wheel."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import rdzv
import rendezvousd
from rdzv.node.cli import arguments
from rdzv.operator import command_line
from rendezvousd.common import manual
from rendezvousd.config import load


def texts_with_a_page() -> Iterator[str]:
    """Yield the strings of the programs that name a page, without docstrings."""
    for package in (rdzv, rendezvousd):
        for path in Path(package.__file__).parent.rglob("*.py"):
            if ".md" in (source := path.read_text()):
                nodes = list(ast.walk(ast.parse(source)))
                docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
                texts = (node.value for node in nodes if isinstance(node, ast.Constant) and node not in docstrings)
                yield from (text for text in texts if isinstance(text, str) and re.search(r"\w\.md\b", text))


def test_each_page_that_a_program_names_exists() -> None:
    names = set(texts_with_a_page())
    assert "troubleshooting/job-does-not-train.md" in names
    paths = {name: Path(manual.page_path(name)) for name in names}
    assert [name for name, path in paths.items() if not (path.is_absolute() and path.is_file())] == [], "use page_path"


@pytest.mark.parametrize("program", [arguments, load, command_line], ids=["rdzvrun", "rendezvousd", "rdzvctl"])
def test_a_help_ends_with_the_path_of_its_page(program) -> None:
    last = program.parser().format_help().splitlines()[-1]
    assert Path(last.removeprefix("The manual is ")).is_file()


def test_the_pages_in_the_package_come_first(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(manual, "_PACKAGE", str(tmp_path / "rendezvousd"))
    assert manual.page_path("clusters/daemon.md") == "docs/clusters/daemon.md"
    for folder in (tmp_path / "docs", tmp_path / "rendezvousd/docs"):
        (folder / "clusters").mkdir(parents=True)
        (folder / "clusters/daemon.md").touch()
        assert manual.page_path("clusters/daemon.md") == str(folder / "clusters/daemon.md")
