"""What `rdzvrun` shows on a terminal while it waits and while it trains."""

from __future__ import annotations

import os
import pty
import re
import signal
import subprocess
import termios

import pytest

from tests.support.e2e.harness import CONF, RDZVRUN, STAND_IN, JobHarness, LauncherProcess
from tests.support.screen import Screen

WAITS = r"\[a\] waiting: 1 of 2 nodes joined, (\d+) s left"


def on_terminal(jobs: JobHarness, name: str, *options: str) -> tuple[LauncherProcess, Screen]:
    """Start a node in the foreground of a new terminal with 80 columns."""
    ours, theirs = pty.openpty()
    termios.tcsetwinsize(theirs, (40, 80))
    process = subprocess.Popen(
        ["setsid", "--ctty", RDZVRUN, f"--node-name={name}", *options, *STAND_IN],
        stdin=theirs,
        stdout=theirs,
        stderr=theirs,
        env=jobs.environment(name, {"PET_START_METHOD": "exec", "TERM": "xterm-256color"}),
    )
    os.close(theirs)
    (log := jobs.directory / f"{name}.log").touch()  # it stays empty
    launcher = LauncherProcess(name, process, log)
    jobs.launchers.append(launcher)
    return launcher, Screen(ours)


@pytest.mark.torch(False)
def test_a_wait_is_one_line_with_a_clock_and_training_has_none(jobs: JobHarness) -> None:
    jobs.daemon()
    conf = ",".join(f"{key}={value}" for key, value in CONF.items())
    options = ("--nnodes=2", f"--rdzv-endpoint={jobs.daemons[0].endpoint}", "--rdzv-id=job", f"--rdzv-conf={conf}")
    a, screen = on_terminal(jobs, "a", *options)

    def left() -> int:
        """Return the seconds on the last line of the screen; 0: it does not wait."""
        found = re.fullmatch(WAITS, (screen.lines or [""])[-1])
        return int(found[1]) if found else 0

    first = jobs.until(left, "the terminal shows what the node waits for")
    jobs.until(lambda: 0 < left() <= first - 2, "the clock runs")
    assert sum("waiting" in line for line in screen.lines) == 1
    b = jobs.launch("b", "2")
    jobs.world(2)
    jobs.until(lambda: any("round 1: 2 nodes" in line for line in screen.lines), "the round is printed")
    assert not any("waiting" in line for line in screen.lines)
    b.kill()
    jobs.until(left, "it waits again")
    a.send(signal.SIGINT)
    assert a.ends() == 128 + signal.SIGINT
    lines = screen.end()
    assert not any("waiting" in line for line in lines)
    assert lines[-1] == "[a] left the job: got SIGINT"
