"""Repeat each failed case alone, and label it as steady or flaky for the list at the end of `.ci/run`.

The variable CI_FAILED_CASES switches this on, and names the file that gets the lines. A repeat is a new process with
the interpreter, the folder, the options and the variables of the failed one. It never changes pytest's exit code.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support.journal import _GROUP

SWITCH = "CI_FAILED_CASES"
REPEATS = 5
# The limits of one pytest command. No repeat begins after MAX_MINUTES, and the timeout of its case ends the last one.
MAX_CASES = 10
MAX_MINUTES = 15

# conftest.py changes both after it has imported this module.
_VARIABLES = {name: value for name, value in os.environ.items() if name != SWITCH}
_IGNORED_SIGNALS = [number for number in signal.Signals if signal.getsignal(number) is signal.SIG_IGN]


@dataclass
class Failure:
    case: str
    repeats: int = 0
    passes: int = 0
    why_stopped: str = ""

    def line(self) -> str:
        if not self.repeats:
            return f"failed  {self.case} (not repeated, {self.why_stopped})"
        label = "flaky" if self.passes else "steady"
        notes = [f"{self.repeats - self.passes} of {self.repeats} repeats failed", self.why_stopped]
        return f"{label:8}{self.case} ({', '.join(filter(None, notes))})"


class Repeats:
    """The plug-in of pytest. With xdist, only the main process has it."""

    def __init__(self, path: Path, config: pytest.Config) -> None:
        self._path = path.absolute()
        self._config = config
        self._failures: dict[str, Failure] = {}
        self._seconds: dict[str, float] = defaultdict(float)
        self._has_finished = False

    def pytest_collectreport(self, report):
        if report.failed:
            self._failures[report.nodeid] = Failure(report.nodeid, why_stopped="its collection has failed")

    def pytest_runtest_logreport(self, report):
        case = _GROUP.sub("", report.nodeid)
        self._seconds[case] += report.duration
        if report.failed:
            self._failures[case] = Failure(case)

    def pytest_sessionfinish(self, exitstatus):
        self._has_finished = exitstatus == pytest.ExitCode.TESTS_FAILED

    def pytest_unconfigure(self):
        """The report is printed by now, and the workers of xdist have ended."""
        try:
            self._repeat_all()
        finally:
            with self._path.open("a") as file:
                for case in sorted(self._failures):
                    failure = self._failures[case]
                    if failure.repeats < REPEATS and not failure.why_stopped:
                        failure.why_stopped = "pytest has ended early"
                    file.write(f"{failure.line()}\n")

    def _repeat_all(self) -> None:
        """The cases take turns, the shortest first, so that one that hangs cannot use up the time of the others."""
        if not self._has_finished:
            return
        failures = [failure for failure in self._failures.values() if not failure.why_stopped]
        failures.sort(key=lambda failure: self._seconds[failure.case])
        for failure in failures[MAX_CASES:]:
            failure.why_stopped = f"over the limit of {MAX_CASES} cases"
        deadline = time.monotonic() + MAX_MINUTES * 60
        for failure in failures * REPEATS:
            if failure.why_stopped:
                continue
            if time.monotonic() < deadline:
                self._repeat(failure)
            else:
                failure.why_stopped = f"over the limit of {MAX_MINUTES} minutes"

    def _repeat(self, failure: Failure) -> None:
        print(f"repeat {failure.repeats + 1} of {REPEATS}: {failure.case}", flush=True)
        invocation = self._config.invocation_params
        command = ["env", *(f"--ignore-signal={number:d}" for number in _IGNORED_SIGNALS)]
        command += [sys.executable, "-m", "pytest", *invocation.args, "-n0", f"--only={failure.case}"]
        command += ["--record=", "--journal="]  # a pass in the journal would hide the failure from CONTINUE=1
        quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        code = subprocess.call(command, cwd=invocation.dir, env=_VARIABLES, **quiet)
        if code in (pytest.ExitCode.USAGE_ERROR, pytest.ExitCode.NO_TESTS_COLLECTED):
            failure.why_stopped = "pytest does not find it alone"
            return
        failure.repeats += 1
        if code == pytest.ExitCode.OK:
            failure.passes += 1


def configure(config: pytest.Config) -> None:
    """Remove the switch from the environment, so that no worker of xdist and no pytest inside a test inherits it."""
    path = os.environ.pop(SWITCH, None)
    if path and not config.getoption("--collect-only"):
        config.pluginmanager.register(Repeats(Path(path), config))
    if case := config.getoption("--only"):
        config.args = [f"{config.rootpath}/{case}"]
