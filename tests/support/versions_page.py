"""The table of tests/matrix.md, which `.ci/run matrix` writes. A column is an environment."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence

from tests.support.paths import ROOT

PAGE = ROOT / "tests" / "matrix.md"
FIRST = "environment"
PASSES, FAILS, NOT_RUN = "passes", "**fails**", "not run"


def read() -> dict[str, dict[str, str]]:
    """Return the cells of each column, by the titles of their rows."""
    header, _, *rows = (line.strip("| ").split(" | ") for line in _find(PAGE.read_text())[0].splitlines())
    return {name: {row[0]: row[at] for row in rows} for at, name in enumerate(header[1:], 1)}


def write(titles: Sequence[str], columns: Mapping[str, Mapping[str, str]]) -> None:
    """Replace the table with one that has these rows. A missing cell has not run."""
    rows = [[title, *(it.get(title, NOT_RUN) for it in columns.values())] for title in titles]
    table = "".join(f"| {' | '.join(row)} |\n" for row in ([FIRST, *columns], ["---"] * (1 + len(columns)), *rows))
    text = PAGE.read_text()
    found = _find(text)
    PAGE.write_text(text[: found.start()] + table + text[found.end() :])


def _find(text: str) -> re.Match[str]:
    found = re.search(rf"^\| {FIRST} \|.*\n(\|.*\n)+", text, re.MULTILINE)
    assert found, f"{PAGE} has no table that begins with {FIRST!r}"
    return found
