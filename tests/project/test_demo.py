"""`make demo` leaves no process behind. Its whole run is in tests/daemon/e2e/test_security.py."""

import os
import signal
import subprocess
import sys

import psutil
import pytest

from tests.support.e2e.harness import until
from tests.support.paths import ROOT


def marked_with(mark):
    processes = psutil.process_iter(["environ"])
    return [process for process in processes if (process.info["environ"] or {}).get("DEMO_OF_TEST") == mark]


@pytest.fixture
def mark(tmp_path):
    yield str(tmp_path)
    for process in marked_with(str(tmp_path)):
        process.kill()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("moment", "signals"),
    [("--node-name=node-b", [signal.SIGTERM]), ("2 nodes", [signal.SIGINT]), ("the nodes train", [signal.SIGINT] * 2)],
    ids=["while the nodes start", "while the workers start", "twice in the training"],
)
def test_an_interrupted_demo_ends_all_of_its_processes(mark, moment, signals):
    command, env = [sys.executable, "examples/demo.py"], {**os.environ, "DEMO_OF_TEST": mark}
    with subprocess.Popen(command, cwd=ROOT, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as demo:
        assert any(moment.encode() in line for line in demo.stdout)
        assert len(marked_with(mark)) > 2
        for each in signals:
            demo.send_signal(each)
        rest = demo.stdout.read().decode()
    assert (demo.returncode, "Traceback" in rest) == (130, False), rest
    until(lambda: not marked_with(mark), "all processes have ended")
