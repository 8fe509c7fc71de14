"""The stages of CI."""

import os
import re
import shutil
import subprocess

import pytest
import yaml

from tests.support.paths import ROOT

COMMIT = "0123abc"


def run(*command, **variables):
    return subprocess.run(command, cwd=ROOT, env=os.environ | variables, capture_output=True, text=True, check=False)


@pytest.fixture
def ci(tmp_path):
    """Return a function that runs .ci/run with programs that do nothing. `make` fails for the target FAILS."""
    (tmp_path / ".ci").mkdir()
    script = shutil.copy(ROOT / ".ci/run", tmp_path / ".ci")
    programs = {"make": 'echo "make $*"; [ "$1" != "$FAILS" ]', "git": f"echo {COMMIT}456", "apt-get": ""}
    programs[".ci/as-newcomer"] = 'echo "as a newcomer"; "$@"'
    for name, line in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{line}\n")
        (tmp_path / name).chmod(0o755)
    defaults = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "COMMIT": ""}
    return lambda *stages, **variables: run("bash", script, *stages, **defaults | variables)


def test_ci_runs_each_stage_and_prints_its_time(ci):
    done = ci()
    assert done.returncode == 0, done.stderr
    assert re.findall(r"^(\w+) +\d+ min", done.stdout, re.MULTILINE) == ci("--list").stdout.split()
    names = ("core", "parts", "frameworks", "system", "lives", "promises", "dependencies")
    made = " ".join(re.findall(r"^make (.+)", done.stdout, re.MULTILINE)).split()
    assert {"test", *(f"test-{name}" for name in names)} <= set(made)
    assert "as a newcomer\nmake test\n" in done.stdout


def test_a_failure_ends_the_run_and_names_its_stage(ci):
    done = ci("proto", "parts", FAILS="proto")
    assert done.returncode == 1
    assert "test-parts" not in done.stdout
    assert done.stdout.endswith(f"To repeat it: COMMIT={COMMIT} .ci/run proto\n")
    assert ci("test", "typo").returncode == 2
    assert ci("test", COMMIT="main").returncode == 2


def test_the_commit_chooses_the_python(ci):
    output = "".join(ci("python", COMMIT=f"00000a{number}").stdout for number in (1, 2, 3))
    assert sorted(re.findall(r"test-python(\d+)", output)) == ["310", "313", "314"]


def test_the_workflow_has_each_stage_and_each_part_of_the_slow_cases(ci):
    jobs = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())["jobs"]
    assert jobs["stage"]["strategy"]["matrix"]["stage"] == ci("--list").stdout.replace("python", "pythons").split()
    assert f"PARTS ?= {' '.join(jobs['slow']['strategy']['matrix']['part'])}\n" in (ROOT / "Makefile").read_text()


def test_the_help_has_only_the_main_targets():
    shown = re.findall(r"^  (\S+)", run("make", "help").stdout, re.MULTILINE)
    assert shown == ["demo", "check", "test", "ci", "test-parts", "test-release", "docs", "bench", "clean"]
