"""`make test-slow` continues where it has stopped, but only on request."""

import os
import re
import subprocess
import sys

import pytest

from tests.support import journal
from tests.support.paths import ROOT, python_path
from tests.support.slow import slow

CASES = """
import os, pytest
IS_MENDED = os.path.exists("mended")
@pytest.fixture
def bad_end():
    yield
    assert IS_MENDED
@pytest.mark.xdist_group("group")
@pytest.mark.parametrize("text", ["a@b"])
def test_passes(text): pass
def test_fails(bad_end): pass
def test_skips(): IS_MENDED or pytest.skip("no GPU")
def test_dies(): IS_MENDED or os._exit(9)
"""


@pytest.mark.parametrize("workers", [slow(0), 1])
def test_only_the_cases_that_have_not_passed_run_again(tmp_path, workers):
    path = tmp_path / "build/journal"
    (tmp_path / "test_cases.py").write_text(CASES)

    def run(packages=""):
        """Return whether pytest succeeds, and the new results."""
        known = len(journal.read(path)) if path.exists() else 0
        options = "-p", "xdist", "-p", "tests.conftest", f"--journal={path}", "--dist=loadgroup", f"-n{workers}"
        env = os.environ | {"PYTHONPATH": python_path(f"{ROOT}:{packages}"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        code = subprocess.call(
            [sys.executable, "-m", "pytest", "--max-worker-restart=0", *options], cwd=tmp_path, env=env
        )
        return code == 0, {entry.case.partition("::test_")[2]: entry.result for entry in journal.read(path)[known:]}

    crash = {"dies": "failed"} if workers else {}
    assert run() == (False, {"passes[a@b]": "passed", "fails": "failed", "skips": "skipped", **crash})
    assert re.fullmatch(r"[0-9a-f]{7,}(-dirty)?|unknown", journal.read(path)[0].commit)
    assert "no GPU" in path.read_text()
    path.write_text(path.read_text() + '{"case": "cut sh')
    (tmp_path / "mended").touch()
    assert run() == (True, dict.fromkeys(("fails", "skips", "dies"), "passed"))
    assert run() == (True, {})
    assert len(run(tmp_path / "build/another-torch")[1]) == 4
