"""`.ci/run matrix` writes the table of tests/matrix.md."""

from __future__ import annotations

import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support import matrix, versions_page
from tests.support.paths import ROOT
from tests.support.versions_page import FAILS, NOT_RUN, PASSES

VERSIONS = dict.fromkeys(matrix.VERSIONS, "1")
LOOP, FSDP2 = (matrix.FEATURES[it].title for it in ("loop", "fsdp2"))


@pytest.fixture
def page(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (copy := tmp_path / "page").write_text(versions_page.PAGE.read_text())
    monkeypatch.setattr(versions_page, "PAGE", copy)
    return copy


def test_the_page_has_the_rows_of_the_program(page: Path) -> None:
    before = page.read_text()
    matrix.record("default", versions_page.read()["default"], {})
    assert page.read_text() == before


@pytest.mark.usefixtures("page")
def test_other_cells_stay_unless_they_are_of_other_versions() -> None:
    default = versions_page.read()["default"]
    matrix.record("3.13", VERSIONS, {LOOP: PASSES})
    matrix.record("3.13", VERSIONS, {FSDP2: FAILS})
    assert {LOOP: PASSES, FSDP2: FAILS}.items() <= versions_page.read()["3.13"].items()
    matrix.record("3.13", VERSIONS | {"torch": "2"}, {FSDP2: PASSES})
    assert {"torch": "2", LOOP: NOT_RUN, FSDP2: PASSES}.items() <= versions_page.read()["3.13"].items()
    assert versions_page.read()["default"] == default


@pytest.mark.parametrize(
    ("code", "case", "cell"), [(0, "", PASSES), (0, "<skipped/>", NOT_RUN), (1, "<failure/>", FAILS), (-9, None, FAILS)]
)
def test_a_skipped_test_has_not_run(tmp_path: Path, code: int, case: str | None, cell: str) -> None:
    report = tmp_path / "report.xml"
    if case is not None:
        report.write_text(f"<testsuite><testcase>{case}</testcase></testsuite>")
    assert matrix.result_of(code, report) == cell


@pytest.mark.usefixtures("page")
@pytest.mark.parametrize(("result", "cell"), [(PASSES, "5.1"), (FAILS, FAILS)])
def test_a_framework_has_its_version_only_if_it_passes(monkeypatch: pytest.MonkeyPatch, result: str, cell: str) -> None:
    monkeypatch.setattr(matrix.Environment, "run", lambda *_: result)
    versions, features = VERSIONS | {"transformers": "5.1", "pytorch-lightning": "2.6"}, ["transformers", "deepspeed"]
    with ThreadPoolExecutor() as pool:
        runs = matrix.start(pool, "default", versions, features)
    assert matrix.measure("default", versions, features, runs) is (result == FAILS)
    assert [versions_page.read()["default"][matrix.FEATURES[it].title] for it in features] == [cell, NOT_RUN]


def test_words_select_environments_and_cells() -> None:
    assert matrix.selected(["3.13", "newest:loop"]) == {"3.13": list(matrix.FEATURES), "newest": ["loop"]}
    with pytest.raises(ValueError, match="features: zygote"):
        matrix.selected(["newest:lop"])


def test_the_stage_has_each_environment() -> None:
    (names,) = re.findall(r"CELLS:-(.*?)}", (ROOT / ".ci/stages").read_text())
    assert sorted(names.split()) == sorted(matrix.ENVIRONMENTS)


def test_each_test_of_a_feature_exists() -> None:
    for feature in matrix.FEATURES.values():
        if (ROOT / feature.test).is_dir():
            continue
        path, name, *_ = re.split(r"::|\[", feature.test)
        assert f"def {name}(" in (ROOT / path).read_text()
