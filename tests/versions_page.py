"""The tables of docs/versions.md, which programs write. A table is known by its first cell."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

from tests.paths import ROOT

PAGE = ROOT / "docs" / "versions.md"


def read(first: str) -> list[list[str]]:
    """Return the rows of a table. The first one is its header."""
    header, _, *rows = _find(first, PAGE.read_text())[0].splitlines()
    return [line.strip("| ").split(" | ") for line in (header, *rows)]


def write(rows: Iterable[Sequence[str]]) -> None:
    """Replace the table that has the same first cell."""
    header, *others = rows
    table = "".join(f"| {' | '.join(row)} |\n" for row in (header, ["---"] * len(header), *others))
    text = PAGE.read_text()
    found = _find(header[0], text)
    PAGE.write_text(text[: found.start()] + table + text[found.end() :])


def _find(first: str, text: str) -> re.Match[str]:
    found = re.search(rf"^\| {first} \|.*\n(\|.*\n)+", text, re.MULTILINE)
    assert found, f"{PAGE} has no table that begins with {first!r}"
    return found
