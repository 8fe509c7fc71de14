"""`make gpu-check` on a machine without GPUs."""

import os
import socket
import subprocess
import sys

import pytest

from tests.support.paths import ROOT


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_table_has_only_passed_checks_and_names_no_host_or_path():
    command = [sys.executable, ROOT / "examples/gpu_check/check.py"]
    env = os.environ | {"CUDA_VISIBLE_DEVICES": ""}
    done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "no GPU, so two ranks run on the CPU" in done.stdout
    assert "| rescue | ok on the CPU |" in done.stdout
    assert str(ROOT) not in done.stdout
    assert socket.gethostname() not in done.stdout.split()


def test_an_unknown_row_is_refused_with_the_names_of_the_others():
    command = [sys.executable, ROOT / "examples/gpu_check/check.py", "crsah"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, "there is no row 'crsah'; choose from self-test, crash" in done.stderr) == (2, True)
