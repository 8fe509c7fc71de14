"""Programs that measure write their tables into docs/versions.md."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests import ended_calls, matrix, versions_page


def test_tables_are_replaced_where_they_are(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    before = versions_page.PAGE.read_text()
    monkeypatch.setattr(versions_page, "PAGE", tmp_path / "page")
    versions_page.PAGE.write_text(before)
    results = matrix.read()
    matrix.write(results)
    versions_page.write(versions_page.read(ended_calls.FIRST))
    assert versions_page.PAGE.read_text() == before
    cell = next(iter(results))
    matrix.write({**results, cell: "new"})
    assert matrix.read() == {**results, cell: "new"}


def test_a_version_of_torch_has_its_column() -> None:
    table = [["call", "2.9.1", "2.14.1"], ["barrier", "closed", "replaced"], ["gone", "closed", "closed"]]
    found = {"new": {"killed": "closed", "stopped": "closed"}, "barrier": {"killed": "by itself", "stopped": "closed"}}
    assert ended_calls.with_column(table, "2.13.0", found) == [
        ["call", "2.9.1", "2.13.0", "2.14.1"],
        ["new", "not run", "closed", "not run"],
        ["barrier", "closed", "by itself / closed", "replaced"],
    ]
    assert ended_calls.with_column(table, "2.9.1", found)[2] == ["barrier", "by itself / closed", "replaced"]
