"""Plays the selected jobs side by side, and shows all that are saved."""

import argparse
import contextlib
import shutil
import subprocess
import sys
from pathlib import Path

from tests.bench.harness import BenchFailed
from tests.bench.month.calm import events, results
from tests.bench.month.calm.record import ENDPOINTS, FILE_NAME, TORCHRUN, Record
from tests.bench.month.record import read
from tests.chaos import sandbox
from tests.support.paths import ROOT

SIDES = (TORCHRUN, "plain", "rescue")


def planned(options: argparse.Namespace, seed: int) -> list[Record]:
    """Return the empty records of the selected jobs. Raises BenchFailed."""
    sides = options.side or SIDES
    if unknown := {*sides, *(options.program or ())} - {*SIDES}:
        raise BenchFailed(f"--calm has its own program and the sides {', '.join(SIDES)}, but no {min(unknown)}")
    drawn = events.short() if options.short else events.draw(seed)
    records = [Record(TORCHRUN, False, seed, drawn)] if TORCHRUN in sides else []
    for endpoint in dict.fromkeys(options.endpoint or ENDPOINTS):
        ours = [side for side in SIDES[1:] if side in sides]
        records += [Record(endpoint, side == "rescue", seed, events.with_faults(drawn, seed)) for side in ours]
    return records


def run(options: argparse.Namespace) -> None:
    """Play each seed. Raises BenchFailed."""
    if reason := sandbox.missing():
        raise BenchFailed(reason)
    for seed in options.seed or (1,):
        with contextlib.ExitStack() as running:
            for record in planned(options, seed):
                player = running.enter_context(_start(record, options.runs.resolve() / record.name))
                player.stdout.readline()  # a job takes its start for the time of a restart, so they start one by one


def _start(record: Record, folder: Path) -> subprocess.Popen[bytes]:
    shutil.rmtree(folder, ignore_errors=True)
    (folder / "disk").mkdir(parents=True)
    (folder / "shared").mkdir()
    record.save(folder)
    print(f"{record.name}: its lines go to {folder / 'consoles.log'}", flush=True)
    command = [sys.executable, "-m", "tests.bench.month.calm.play", folder]
    return subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE)


def show(options: argparse.Namespace) -> bool:
    """Print the figures and the checks of the saved runs. Return whether all have passed. Raises BenchFailed."""
    records = [read(path, Record) for path in options.runs.glob(f"*/{FILE_NAME}")]
    records.sort(key=lambda record: (record.rescues, record.endpoint != TORCHRUN, record.endpoint))
    has_passed = True
    for seed in options.seed or (1,):
        of_seed = [record for record in records if record.seed == seed]
        if not of_seed:
            raise BenchFailed(f"{options.runs} has no calm month with the seed {seed}")
        peer = next((record for record in of_seed if record.endpoint == TORCHRUN), None)
        print(results.table(of_seed), end="\n\n")
        for record in of_seed:
            violations = list(results.violations(record, peer))
            has_passed &= not violations
            for text in violations or ["all checks have passed"]:
                print(f"{record.name}: {text}")
    return has_passed
