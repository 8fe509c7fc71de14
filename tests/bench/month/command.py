"""`python -m tests.bench month`: plays the selected runs, and shows all that are saved."""

import sys
from pathlib import Path

from tests.bench.harness import BenchFailed, scenario
from tests.bench.month import checks, plot, programs, runs, schedule, tables
from tests.bench.month import record as records
from tests.bench.month.calm.record import ENDPOINTS
from tests.bench.month.jobs import SIDES
from tests.bench.public_programs import write_inputs
from tests.chaos import sandbox
from tests.support.paths import ROOT

SEEDS = (1, 2)


def add_options(parser):
    parser.add_argument("--seed", type=int, action="append", help="month: of the faults; may be repeated (1 and 2)")
    parser.add_argument("--interval", type=float, metavar="S", help="month: the value of --rescue-interval (auto)")
    parser.add_argument("--short", action="store_true", help="month: only six faults, to test the benchmark")
    parser.add_argument("--calm", action="store_true", help="month, saved: only events that torchrun sits out (seed 1)")
    parser.add_argument(
        "--endpoint", action="append", choices=ENDPOINTS, help="month --calm: only this kind; may be repeated"
    )
    parser.add_argument(
        "--runs",
        type=Path,
        default=ROOT / "build" / "month",
        metavar="DIR",
        help="month, saved: each run has a folder in DIR, with its consoles and its record (build/month)",
    )
    parser.add_argument("--plot", type=Path, metavar="FILE", help="month, saved: draw the steps as an SVG file")


def planned(options):
    """Return the empty records of the selected runs. torchrun takes only the first program and the first seed."""
    names = options.program or list(programs.NAMES)
    sides = options.side or list(SIDES)
    if unknown := {*names, *sides} - {*programs.NAMES, *SIDES}:
        raise BenchFailed(f"it has no program and no side {min(unknown)}")
    draw = schedule.short if options.short else schedule.draw
    cases = [(name, seed) for name in names for seed in options.seed or SEEDS]
    return [
        records.Record(name, side, seed, draw(seed), interval_s=options.interval)
        for side in sides
        for name, seed in (cases if side == "ours" else cases[:1])
    ]


def run(options):
    """Return whether all runs have passed their checks. Raises BenchFailed."""
    if reason := sandbox.missing():
        raise BenchFailed(reason)
    plans = planned(options)
    results = options.runs.resolve()
    calm_weights = {}
    has_passed = True
    with scenario() as inputs:
        write_inputs(inputs.folder)
        for plan in plans:
            if plan.program not in calm_weights:
                calm_weights[plan.program] = runs.calm_weights(plan.program, plan.schedule.steps, inputs.folder)
            plan.calm_weights = calm_weights[plan.program]
            print(f"{plan.name}: its lines go to {results / plan.name / 'consoles.log'}", flush=True)
            record = runs.play(plan, inputs.folder, results / plan.name)
            has_passed &= not any(checks.violations(record))
    return has_passed


def saved(options):
    return [records.load(path.parent) for path in sorted(options.runs.glob(f"*/{records.FILE_NAME}"))]


def show(options):
    """Print the checks and the figures of the saved runs. Return False if a plot is asked for and cannot be drawn."""
    found = saved(options)
    whole = [record for record in found if not record.error]
    ours = [record for record in whole if record.side == "ours"]
    for record in ours:
        print(tables.of_incidents(record), tables.of_usage(record), "", sep="\n\n")
    if whole:
        print(tables.of_runs(whole), end="\n\n")
    pairs = [(record, peer) for record in ours if (peer := tables.peer_of(record, whole))]
    print(*map(tables.of_stalls, whole), tables.of_thirty_days(), tables.of_other_scripts(), "", sep="\n\n")
    for record in found:
        passed = "all checks have passed" if record.side == "ours" else "the job has succeeded"
        for text in list(checks.violations(record)) or [passed]:
            print(f"{record.name}: {text}")
    if not options.plot:
        return True
    if pairs:
        plot.draw(*pairs[0], options.plot)
        return True
    print(f"{options.plot} is not drawn: no month has run under both launchers", file=sys.stderr)
    return False
