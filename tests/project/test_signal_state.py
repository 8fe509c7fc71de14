"""Processes that the tests start react to signals as usual, however the tests were started."""

from __future__ import annotations

import signal
import subprocess
import sys

from tests.support.paths import ROOT

# Prints whether it ignores or blocks any signal that a Python started by a shell does not.
LOOKS = """
import signal
numbers = signal.valid_signals() - {signal.SIGPIPE, signal.SIGXFSZ}
print(sorted(n for n in numbers if signal.getsignal(n) is signal.SIG_IGN), sorted(signal.pthread_sigmask(0, ())))
"""
# Ignores and blocks all signals that it can, and then loads conftest.py as pytest does.
IGNORING = f"""
import signal, subprocess, sys
for number in (signal.SIGINT, signal.SIGQUIT, signal.SIGHUP):
    signal.signal(number, signal.SIG_IGN)
signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
import tests.conftest
signal.raise_signal(signal.SIGINT)
signal.raise_signal(signal.SIGHUP)
subprocess.run([sys.executable, "-c", {LOOKS!r}], check=True)
"""


def test_processes_that_a_test_starts_ignore_and_block_no_signal() -> None:
    assert _printed(LOOKS) == "[] []"


def test_a_test_runner_keeps_its_ignored_signals_but_its_children_do_not() -> None:
    assert _printed(IGNORING) == "[] []"


def _printed(code: str) -> str:
    command = [sys.executable, "-c", code]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout.strip()


def test_the_interpreter_that_runs_the_tests_blocks_no_signal() -> None:
    assert signal.pthread_sigmask(signal.SIG_BLOCK, ()) == set()
