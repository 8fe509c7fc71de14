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
    assert "all checks run on the CPU" in done.stdout
    assert "| --rescue after a kill | ok |" in done.stdout
    assert str(ROOT) not in done.stdout
    assert socket.gethostname() not in done.stdout.split()
