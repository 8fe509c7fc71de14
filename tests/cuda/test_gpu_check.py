"""`make gpu-check` on stand-in GPUs."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import ROOT, python_path
from tests.support.slow import slow


def check(host, *rows):
    """Return the result and the details of each row."""
    env = os.environ | host.env | {"PYTHONPATH": python_path(Path(__file__).with_name("site"))}
    command = [sys.executable, ROOT / "examples/gpu_check/check.py", *rows]
    done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return {name: rest for name, *rest in re.findall(r"^\| (.*?) \| (.*?) \| (.*) \|$", done.stdout, re.MULTILINE)}


@pytest.mark.xdist_group("gpu-check")  # the consoles have one folder
def test_no_dump_of_the_flight_recorder_breaks_a_capture(stand_ins):
    assert check(stand_ins(gpus=2), "captured-update")["captured-update"][0] == "ok on a stand-in"


@pytest.mark.slow
@pytest.mark.xdist_group("gpu-check")
def test_a_card_that_takes_no_two_ranks_runs_what_one_can_show(stand_ins):
    (host := stand_ins(gpus=1)).set(ignores_hostid=True)
    table = check(host, "in-process", "crash")
    assert "with one rank, because NCCL has connected no two" in table["devices"][1]
    assert (table["in-process"], table["crash"][0]) == (["skipped", "it needs two ranks"], "ok on a stand-in")


@pytest.mark.xdist_group("gpu-check")
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(("gpus", "devices"), [slow(1, "which two ranks share"), slow(2, "with one rank each")])
def test_each_row_passes_or_needs_a_real_gpu(stand_ins, gpus, devices):
    table = check(stand_ins(gpus=gpus))
    assert devices in table["devices"][1]
    assert {details for result, details in table.values() if result == "skipped"} == {"it needs a real GPU"}
    assert table["in-process"][0] == "ok on a stand-in"
