"""Prepares the runs, and compares the weights of each with those of a run without faults."""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.bench.harness import BenchFailed
from tests.bench.month import programs
from tests.bench.month import record as records
from tests.bench.month.record import Record
from tests.bench.month.schedule import Schedule
from tests.bench.report import machine
from tests.support.paths import ROOT


def calm_weights(program, steps, inputs):
    """Return the digest of the weights that the program reaches under torchrun, without faults and without waits."""
    calm = Record(program, "torchrun", 0, Schedule((), 0, steps, gpu_s=0.0))
    with tempfile.TemporaryDirectory(prefix="rdzv-calm-") as folder:
        calm = play(calm, inputs, Path(folder))
    if calm.error:
        console = "\n".join(line.text for line in calm.lines[-80:])
        raise BenchFailed(f"{program} fails without any fault: {calm.error}\n{console}")
    return calm.weights


def play(planned, inputs, folder):
    """Play the schedule of an empty record, and return the whole one. `folder` keeps it, and the hosts' consoles."""
    shutil.rmtree(folder, ignore_errors=True)
    shutil.copytree(inputs, folder / "inputs")
    (folder / "disk").mkdir()
    (folder / "shared").mkdir()
    planned.machine = machine()
    planned.save(folder)
    subprocess.run([sys.executable, "-m", "tests.bench.month.play", folder], cwd=ROOT, check=False)
    record = records.load(folder)
    if not record.error:
        record.weights = programs.digest_of_weights(record.program, record.schedule.steps, folder)
        record.save(folder)
    return record
