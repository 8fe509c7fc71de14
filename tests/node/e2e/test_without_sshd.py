"""`rdzvrun --hosts` on one machine, with a stand-in for ssh. test_ssh.py has the real one, which needs root."""

import os
import signal

import pytest

from tests.support.e2e.harness import RDZVRUN, STAND_IN, until

pytestmark = pytest.mark.torch(False)

RUNS_ITS_LAST_ARGUMENT = """#!/bin/sh
for command; do :; done
sh -c "$command"
exit  # so a signal for ssh does not reach that command
"""


@pytest.mark.smoke
def test_one_command_starts_restarts_and_ends_the_job_of_two_hosts(jobs):
    (ssh := jobs.directory / "bin/ssh").parent.mkdir()
    ssh.write_text(RUNS_ITS_LAST_ARGUMENT)
    ssh.chmod(0o755)
    options = ("--hosts=n1,n2", "--local-addr=127.0.0.1", "--max-restarts=1")
    command = jobs.start("head", str(RDZVRUN), *options, *STAND_IN, env={"PATH": f"{ssh.parent}:{os.environ['PATH']}"})
    first = jobs.world(2)
    jobs.order("rank-1", "exit 3")
    assert jobs.world(2, after=first).restart == 1
    command.prints("round 1 is over: rank 1 on n2 exited with code 3")
    command.send(signal.SIGINT)
    assert command.ends() == 130
    until(lambda: not jobs.alive(), "no process is left", detail=lambda: str(jobs.alive()))
