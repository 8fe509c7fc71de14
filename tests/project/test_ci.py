"""The stages of CI."""

import os
import re
import shutil
import subprocess
import sys

import pytest
import yaml

from tests.support.paths import ROOT, python_path

NEWEST_MINOR = 14
OF_OTHER_STAGES = "3.11"
# Only the plug-in under test, because tests/conftest.py would double the time of each repeat.
CONFTEST = """
from tests.support import repeats
def pytest_addoption(parser):
    parser.addoption("--no-skips", action="store_true")
    for name in ("--record", "--journal", "--only"):
        parser.addoption(name)
def pytest_configure(config):
    config.addinivalue_line("markers", "system")
    repeats.configure(config)
"""
STEADY = """
import os, pytest
@pytest.mark.system
@pytest.mark.xdist_group("group")
@pytest.mark.parametrize("text", ["a::b c"])
def test_steady(text): os._exit(9)
"""
FLAKY = """
import os, signal
def test_passes(): open("passes", "a").write("x")
def test_flaky():
    assert "CI_FAILED_CASES" not in os.environ
    assert signal.getsignal(signal.SIGUSR1) is signal.SIG_IGN
    with open("tries", "a") as file:
        file.write("x")
        assert file.tell() > 2
"""


def run(*command, **variables):
    return subprocess.run(command, cwd=ROOT, env=os.environ | variables, capture_output=True, text=True, check=False)


@pytest.fixture
def ci(tmp_path):
    """Return a function that runs .ci/run with programs that do nothing. `make` fails for the target FAILS."""
    (tmp_path / ".ci").mkdir()
    script = shutil.copy(ROOT / ".ci/run", tmp_path / ".ci")
    for name in (".ci/stages", "requirements-newest-torch.txt"):
        shutil.copy(ROOT / name, tmp_path / name)
    programs = {"git": "", "apt-get": ""}
    programs["make"] = 'echo "make $*"; for target; do [ "$target" != "$FAILS" ] || exit 2; done'
    programs[".ci/as-newcomer"] = 'echo "as a newcomer"; "$@"'
    for environment in (".venv", *(f"build/python3.{minor}" for minor in (10, 12, 13, 14))):
        (tmp_path / environment / "bin").mkdir(parents=True)
        programs[f"{environment}/bin/python"] = 'echo "$0 $*"'
    for name, line in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{line}\n")
        (tmp_path / name).chmod(0o755)
    defaults = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "PART": "", "CONTINUE": ""}
    return lambda *stages, **variables: run("bash", script, *stages, **defaults | variables)


@pytest.fixture
def plant(ci, tmp_path):
    """Return a function that writes files, and runs stages with the real pytest."""
    (tmp_path / ".venv/bin/python").write_text(f"#!/bin/sh\ntrap '' USR1\nexec {sys.executable} \"$@\"\n")
    variables = {"PYTHONPATH": python_path(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": "-p xdist"}

    def run_with(files, *stages):
        for name, text in {"conftest.py": CONFTEST, "pytest.ini": "", **files}.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(text)
        return ci(*stages, **variables)

    return run_with


def failures(done):
    """Return the lines of the final list, without the arguments of pytest."""
    assert done.returncode == 1, done.stdout + done.stderr
    lines = done.stdout.partition("=== all failures\n")[2].splitlines()
    return [re.sub(r"\S*PYTHONPATH=\S+ |(?<=-m pytest) .*(?= \(exit)", "", line) for line in lines]


def test_ci_runs_each_stage_and_prints_its_time(ci):
    done = ci()
    assert done.returncode == 0, done.stderr
    assert re.findall(r"^(\w+) +\d+ min", done.stdout, re.MULTILINE) == ci("--list").stdout.split()
    for words in ("make lint", "core_alone", "-m not smoke and not slow", "-m system", "tests/lives", "unpinned"):
        assert words in done.stdout
    assert "as a newcomer\nmake test\n" in done.stdout


def test_failures_in_two_stages_are_listed_as_steady_or_flaky(plant, tmp_path):
    """The first command of `system` finds none of its folders."""
    done = plant({"tests/chaos/test_a.py": STEADY, "tests/lives/test_b.py": FLAKY}, "system", "proto", "lives")
    assert failures(done) == [
        "system: .venv/bin/python -m pytest (exit code 5)",
        "system: .venv/bin/python -m pytest (exit code 1)",
        "  steady  tests/chaos/test_a.py::test_steady[a::b c] (5 of 5 repeats failed)",
        "lives: .venv/bin/python -m pytest (exit code 1)",
        "  flaky   tests/lives/test_b.py::test_flaky (1 of 5 repeats failed)",
        "To repeat the failed stages: .ci/run system lives",
    ]
    assert (tmp_path / "passes").read_text() == "x"


def test_the_list_has_the_cases_that_were_not_repeated(plant):
    files = {
        "conftest.py": CONFTEST + "repeats.MAX_CASES, repeats.MAX_MINUTES = 1, 0",
        "tests/lives/test_a.py": "import time\ndef test_long(): assert time.sleep(0.3)\ndef test_short(): assert 0",
    }
    assert failures(plant(files, "lives"))[1:-1] == [
        "  failed  tests/lives/test_a.py::test_long (not repeated, over the limit of 1 cases)",
        "  failed  tests/lives/test_a.py::test_short (not repeated, over the limit of 0 minutes)",
    ]
    assert failures(plant({"tests/lives/test_a.py": "import missing"}, "lives"))[1:-1] == [
        "  failed  tests/lives/test_a.py (not repeated, its collection has failed)"
    ]


def test_a_failed_installation_ends_only_its_stage(ci):
    done = ci("system", "lives", FAILS="build/helm/bin/helm")
    assert failures(done) == [
        "system: could not install .venv/.installed build/seaweedfs/bin/weed build/helm/bin/helm",
        "system: stage_system (exit code 1)",
        "To repeat the failed stages: .ci/run system",
    ]
    assert "-m system" not in done.stdout
    assert "tests/lives" in done.stdout


def test_a_failure_that_is_no_case_is_listed(ci):
    done = ci(FAILS="lint")
    assert failures(done) == ["checks: make lint (exit code 2)", "To repeat the failed stages: .ci/run checks"]
    assert "unpinned" in done.stdout
    assert ci("test", "typo").returncode == 2


def test_each_supported_python_runs_tests(ci):
    oldest = re.search(r'requires-python = ">=3\.(\d+)"', (ROOT / "pyproject.toml").read_text())[1]
    supported = {f"3.{minor}" for minor in range(int(oldest), NEWEST_MINOR + 1)}
    of_conda = set(re.findall(r"^build/python([\d.]+)/bin/python -m pytest", ci().stdout, re.MULTILINE))
    assert of_conda == supported - {OF_OTHER_STAGES}


def test_the_workflow_has_each_stage_and_each_part_of_the_slow_cases(ci):
    jobs = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())["jobs"]
    assert jobs["stage"]["strategy"]["matrix"]["stage"] == ci("--list").stdout.split()
    assert f"slow_parts=({' '.join(jobs['slow']['strategy']['matrix']['part'])})\n" in (ROOT / ".ci/stages").read_text()


def test_the_help_has_only_the_main_targets():
    shown = re.findall(r"^  (\S+)", run("make", "help").stdout, re.MULTILINE)
    assert shown == re.findall(r"^\.PHONY: (.*)", (ROOT / "Makefile").read_text(), re.MULTILINE)[0].split()
    assert len(shown) <= 15


def test_each_part_of_the_slow_cases_has_the_journal(ci):
    commands = [line for line in ci("slow").stdout.splitlines() if "-m pytest" in line]
    assert commands
    assert [line for line in commands if "--journal=" not in line] == []


@pytest.mark.parametrize(("variables", "kept"), [({}, "journal.old"), ({"CONTINUE": "1"}, "journal")])
def test_an_earlier_pass_counts_only_on_request(ci, tmp_path, variables, kept):
    (tmp_path / "journal").write_text("passed")
    assert ci("slow", JOURNAL=str(tmp_path / "journal"), **variables).returncode == 0
    assert {path.name: path.read_text() for path in tmp_path.glob("journal*")} == {kept: "passed"}
