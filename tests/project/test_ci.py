"""The stages of CI."""

import os
import re
import shutil
import subprocess

import pytest
import yaml

from tests.support.paths import ROOT

NEWEST_MINOR = 14
OF_OTHER_STAGES = "3.11"


def run(*command, **variables):
    return subprocess.run(command, cwd=ROOT, env=os.environ | variables, capture_output=True, text=True, check=False)


@pytest.fixture
def ci(tmp_path):
    """Return a function that runs .ci/run with programs that do nothing. `make` fails for the target FAILS."""
    (tmp_path / ".ci").mkdir()
    script = shutil.copy(ROOT / ".ci/run", tmp_path / ".ci")
    for name in (".ci/stages", "requirements-newest-torch.txt"):
        shutil.copy(ROOT / name, tmp_path / name)
    programs = {"make": 'echo "make $*"; [ "$1" != "$FAILS" ]', "git": "", "apt-get": ""}
    programs[".ci/as-newcomer"] = 'echo "as a newcomer"; "$@"'
    for environment in (".venv", *(f"build/python3.{minor}" for minor in (10, 12, 13, 14))):
        (tmp_path / environment / "bin").mkdir(parents=True)
        programs[f"{environment}/bin/python"] = 'echo "$0 $*"'
    for name, line in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{line}\n")
        (tmp_path / name).chmod(0o755)
    defaults = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "PART": "", "CONTINUE": ""}
    return lambda *stages, **variables: run("bash", script, *stages, **defaults | variables)


def test_ci_runs_each_stage_and_prints_its_time(ci):
    done = ci()
    assert done.returncode == 0, done.stderr
    assert re.findall(r"^(\w+) +\d+ min", done.stdout, re.MULTILINE) == ci("--list").stdout.split()
    for words in ("make lint", "core_alone", "-m not smoke and not slow", "-m system", "tests/lives", "unpinned"):
        assert words in done.stdout
    assert "as a newcomer\nmake test\n" in done.stdout


def test_a_failure_ends_the_run_and_names_its_stage(ci):
    done = ci("proto", "parts", FAILS="proto")
    assert done.returncode == 1
    assert "pytest" not in done.stdout
    assert done.stdout.endswith("To repeat it: .ci/run proto\n")
    assert ci("checks", FAILS="lint").returncode == 1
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
