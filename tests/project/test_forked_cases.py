"""A case with the mark `forked` leaves nothing behind, and is reported like any other."""

import os
import subprocess
import sys

import pytest

from tests.support import journal
from tests.support.paths import ROOT, python_path

CONFTEST = """
import os
from pathlib import Path
from tests.support.forked_cases import ForkedCases
from tests.support.journal import Record
def pytest_configure(config):
    config.addinivalue_line("markers", "forked")
    config.pluginmanager.register(ForkedCases(lambda: os.mkdir("warm")))
    config.pluginmanager.register(Record(Path("journal"), config))
"""
CASES = """
import os, time, warnings
import pytest, torch
from tests.support.ports import own_ports
pytestmark = pytest.mark.forked
LEFT, PORTS = [], own_ports()
def multiply():
    torch.set_num_threads(2)
    assert torch.ones(1 << 20).mul(2).sum() == 2 << 20
@pytest.mark.forked(False)
def test_starts_openmp(): multiply()
def test_uses_openmp(): multiply()
def test_leaks(): LEFT.append(1)
def test_is_clean(): assert not LEFT
def test_has_other_ports(): assert own_ports() != PORTS
def test_fails():
    print("words", "of a failure")
    assert 1 + 1 == 3
def test_skips(): pytest.skip("no GPU")
@pytest.mark.filterwarnings("error")
def test_warns(): warnings.warn("a warning")
@pytest.mark.timeout(0.2)
def test_hangs(): time.sleep(600)
def test_dies():
    print("words", "of a crash", flush=True)
    os._exit(9)
@pytest.mark.forked(False)
def test_pytest_is_clean(): assert not LEFT
"""
PASSED = ("starts_openmp", "uses_openmp", "leaks", "is_clean", "has_other_ports", "pytest_is_clean")
FAILED = ("fails", "warns", "hangs", "dies")


@pytest.mark.parametrize("workers", [0, 1])
def test_each_case_has_its_own_process_and_its_report(tmp_path, workers):
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "test_cases.py").write_text(CASES)
    env = os.environ | {"PYTHONPATH": python_path(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-p", "xdist", "-p", "pytest_timeout", f"-n{workers}"]
    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=False)
    results = {entry.case.partition("::test_")[2]: entry.result for entry in journal.read(tmp_path / "journal")}
    assert results == dict.fromkeys(PASSED, "passed") | dict.fromkeys(FAILED, "failed") | {"skips": "skipped"}
    for words in ("words of a failure", "assert (1 + 1) == 3", "Timeout", "words of a crash", "exit code 9"):
        assert words in done.stdout
    assert done.returncode == 1
    assert (tmp_path / "warm").exists()
