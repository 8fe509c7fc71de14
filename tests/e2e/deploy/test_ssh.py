"""examples/ssh.sh, with a program that stands in for ssh."""

from __future__ import annotations

import os
import sys

import pytest

from tests.e2e.harness import RDZVRUN, WORKERS, JobHarness, LauncherProcess, until
from tests.paths import ROOT
from tests.ports import free_port

SSH = ROOT / "tests/e2e/programs/ssh.py"
ARGUMENT = "an argument; with 'words'"


def start(jobs: JobHarness) -> LauncherProcess:
    """Train on two hosts."""
    (jobs.directory / "ssh").write_text(f'#!/bin/sh\nexec {sys.executable} {SSH} "$@"\n')
    (jobs.directory / "ssh").chmod(0o755)
    env = {"PORT": str(free_port()), "PATH": f"{jobs.directory}:{RDZVRUN.parent}:{os.environ['PATH']}"}
    words = ("a@localhost,b@localhost", "--max-restarts=3", str(WORKERS / "stand_in.py"), ARGUMENT)
    script = jobs.start("here", str(ROOT / "examples/ssh.sh"), *words, env=env, directory=jobs.directory)
    assert jobs.world(2).nodes == ("a", "b")
    return script


@pytest.mark.torch(False)
def test_the_script_ends_with_the_job(jobs: JobHarness) -> None:
    script = start(jobs)
    assert (
        len([process for process in jobs.alive() if process.name() == "rdzvrun" and ARGUMENT in process.cmdline()]) == 2
    )
    jobs.order("rank-1", "exit 3")
    jobs.world(2, after=1)
    jobs.order("finish")
    assert script.ends() == 0


@pytest.mark.torch(False)
@pytest.mark.slow
def test_the_launchers_leave_when_the_script_is_killed(jobs: JobHarness) -> None:
    script = start(jobs)
    script.kill()
    until(lambda: script.text().count("left the job: got SIGTERM") == 2, "both launchers leave")
