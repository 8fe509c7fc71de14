"""The speed of our launcher and daemon, compared with other programs in the same run."""

from __future__ import annotations

import argparse
import compileall
import signal
import sys
import sysconfig
from functools import partial
from pathlib import Path

import rdzv
import rendezvousd
from tests.bench import (
    ask,
    checkpoints,
    compiled,
    durable,
    failure,
    features,
    gpu,
    host_loss,
    late_seats,
    notices,
    peers,
    public_programs,
    real_scripts,
    rescue,
    scale,
    scenarios,
    siege,
    state_costs,
    sweep,
    watchers,
)
from tests.bench.harness import BenchFailed
from tests.bench.month import command as month
from tests.bench.month.calm import command as calm
from tests.bench.report import Case, machine, write_json
from tests.bench.structures import measure
from tests.bench.structures import options as cell_options
from tests.support.paths import ROOT

OTHERS = {
    **real_scripts.BENCHES,
    **host_loss.BENCHES,
    **durable.BENCHES,
    **siege.BENCHES,
    **sweep.BENCHES,
    **ask.BENCHES,
    **checkpoints.BENCHES,
    **notices.BENCHES,
    **state_costs.BENCHES,
    **gpu.BENCHES,
    **rescue.BENCHES,
}
ALL = ["features", *scenarios.BENCHES, "scale", "watch", "late_seats", "peers", "compiled", *OTHERS]
PUBLIC = public_programs.BENCHES
HELP = """\
benchmarks:
  month       torchtitan and TRL's SFT through 20 faults, with --rescue and under torchrun (needs root and 2.5 hours)
              with --calm: a small loop through events that torchrun sits out, at each kind of endpoint (30 minutes)
  failure     a node or a worker dies -> back at the same step, with --rescue and under torchrun (15 minutes a program)
  heaps       whether partners or glibc's malloc slow DeepSpeed's steps: pairs of equal and of different jobs
  sft         worker SIGKILL -> first step of TRL's SFT script, with the parts of this time; time and memory of learning
  torchtitan  the same for torchtitan's debug model
  deepspeed   the same for TRL's DPO script with DeepSpeed
  features    each feature through its interface, small and large, with torchrun; prints the figures of the manual
  real        worker SIGKILL -> first step of Trainer, DDP with scikit-learn, Lightning; time and memory of learning
  peers       worker SIGKILL -> first step of a bare script and of Trainer; with torchrun and NVRx's ft_launcher
  compiled    a killed worker, and a killed host with a cold spare -> first step of a compiled model; the same peers
  cold        the first start of Trainer, and a kill before anything is learned, with and without learning
  steps       the steps of Trainer while the zygote learns
  spare       a node dies -> first step of Trainer with a spare in its place
  launch      launch -> first all-reduce: 1 node x 2 workers (standalone), 2 nodes x 1
  restart     worker SIGKILL -> first all-reduce of the next round: 1 x 2, 2 x 1, 1 x 8
  node_loss   launcher SIGKILL -> survivors' first all-reduce: 2:3, three nodes x 1
  host_loss   the hosting node is killed, silent or drained, or its daemon dies; with etcd and with a folder
  in_process  worker SIGKILL -> first all-reduce with DDP, 1 x 3; also with --recovery=inprocess
  slow_script the same with a script that needs 5 s to its first step; also launcher SIGKILL, 2:3
  late_seats  worker SIGKILL with a long set-up -> the survivors' pause; with --late-seats, torchrun and torchft
  join        a third node joins a job on two nodes (1:3) -> first all-reduce of three
  scale       N simulated nodes on real streams against a real daemon, and against a bare echo server or release 0.12;
              the sides token and tls give each node its own connection, in plain text and encrypted
  watch       what 200 watchers and the page add to the CPU of the daemon of a large job
  takeover    the leader of two daemons on etcd SIGKILL -> 8 nodes attended by the next one
  adopt       a memory daemon SIGKILL and started again -> 8 nodes attended
  commit      a join written to etcd, against a bare transaction of the same size
  etcd_rounds 256 simulated nodes on etcd
  strangers   recovery of a job while hostile clients of all kinds use its daemon, and without them
  sweep       recovery of a job and the number of series, beside 500 short jobs and alone
  ask         what a worker pays in each step to know whether it must stop, in three ways
  checkpoints the search among 3,000 checkpoints, and a restart between two saves, with and without --resume-args
  notices     --repeat notices to a Trainer's only node, and a sixth as many to one of two; also torchrun's JIT save
  health      what the built-in health checks add to a restart, on eight stand-in GPUs
  shape       what node multiples and segments add to a round of 10,000 nodes
  state_step       what world.step() adds to a step, with a state of 500 MB
  state_transfer   this state to a new worker, against one tensor of its size; time and memory
  in_process_real  a worker or a node dies -> first step of real models, with both kinds of recovery
  rescue      what --rescue adds to real structures, against its budget; with GPT-2 124M, its memory and its write
  shards      what the copy of its shards costs under FSDP2 and ZeRO-3, against dcp.async_save and a plain copy
  snapshots   a sharded step with and without a copy, the bytes written in an hour, and the time to leave
  exchange    a rank's CPU time for the exchange of --rescue, at 8 to 1,024 ranks of a fake group
  all         each of them except the first five, which need the newest torch (.ci/run bench-programs)
  saved       measure nothing; print the saved results of month and failure

The launchers take turns, so that both meet the same machine. Medians, all values and ratios are printed. Run it on a
quiet machine.
"""


def parse(arguments: list[str] | None) -> argparse.Namespace:
    """Return the parser of the options."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.bench",
        description=__doc__,
        epilog=HELP,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "names",
        nargs="+",
        choices=[*ALL, "month", "failure", "heaps", *PUBLIC, "all", "saved"],
        metavar="NAME",
    )
    parser.add_argument("--repeat", type=int, default=3, metavar="N", help="times each side is measured (3)")
    parser.add_argument(
        "--peer-repeat", type=int, metavar="N", help="times torchrun is measured (as --repeat; node_loss: 2)"
    )
    parser.add_argument(
        "--side",
        action="append",
        default=[],
        choices=[*failure.SIDES, "echo", *scale.PROTECTED, scale.RELEASE, *measure.SIDES],
        help="measure only this side; may be repeated. The side rescue alone is compared with the last plain run",
    )
    parser.add_argument(
        "--nodes",
        type=int,
        action="append",
        metavar="N",
        help="scale, watch: simulated nodes; may be repeated (1000 and 10000)",
    )
    parser.add_argument("--idle", type=float, default=20.0, metavar="S", help="scale, watch: seconds of idling (20)")
    parser.add_argument(
        "--program",
        action="append",
        choices=list(public_programs.PROGRAMS),
        help="month, failure: measure only this program; may be repeated",
    )
    parser.add_argument(
        "--period", type=float, default=300.0, metavar="S", help="failure, saved: seconds between two checkpoints (300)"
    )
    parser.add_argument(
        "--results",
        type=Path,
        default=ROOT / "build" / "failure.jsonl",
        metavar="FILE",
        help="failure, saved: each recovery is appended to FILE, and the newest of a case counts (build/failure.jsonl)",
    )
    parser.add_argument(
        "--sharding", action="append", choices=rescue.SHARDINGS, help="shards: measure only this one; may be repeated"
    )
    parser.add_argument(
        "--feature", action="append", choices=features.FEATURES, help="features: measure only this one; may be repeated"
    )
    parser.add_argument("--small", action="store_true", help="shards: use a tiny model, to test the benchmark")
    parser.add_argument("--set-up", type=float, default=15.0, metavar="S", help="late_seats: seconds of set-up (15)")
    parser.add_argument("--torchft", type=Path, metavar="DIR", help="late_seats: also measure the torchft in DIR")
    parser.add_argument("--nvrx", type=Path, metavar="DIR", help="peers, compiled: also measure the ft_launcher in DIR")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write all other measurements to FILE")
    month.add_options(parser)
    cell_options.add_to(parser)
    options = parser.parse_args(arguments)
    if options.calm and (options.plot or set(options.names) - {"month", "saved"}):
        parser.error("--calm is only for month and saved, and has no plot")
    if options.endpoint and not options.calm:
        parser.error("--endpoint needs --calm")
    if options.repeat < 1 or (options.peer_repeat or 1) < 1:
        parser.error("--repeat and --peer-repeat are at least 1")
    if options.period <= 0:
        parser.error("--period must be positive")
    return options


def _compile_packages() -> None:
    """Compile all modules, as pip does for users. `make test` compiles only those that the tests import."""
    for path in (*rdzv.__path__, *rendezvousd.__path__, sysconfig.get_path("purelib")):
        compileall.compile_dir(path, quiet=2, workers=0)


def _run_rescue(options: argparse.Namespace, cases: list[Case], tables: dict[str, object]) -> None:
    """Run the selected cells of the benchmark `rescue`, and add their results. Raises BenchFailed."""
    cells = cell_options.selected(options)
    if cell_options.GPT2 in cells:
        cells.remove(cell_options.GPT2)
        cases += rescue.overhead(options.repeat)
    tables["rescue"] = measure.run(cells, cell_options.settings(options))


def _run(name: str, options: argparse.Namespace, cases: list[Case], tables: dict[str, object]) -> bool:
    """Run one benchmark, and add its results. Return False, or raise BenchFailed, if it could not be measured."""
    if name == "failure":
        sides = [it for it in failure.SIDES if it in (options.side or failure.SIDES)]
        return failure.run(options.program or public_programs.PROGRAMS, sides, options.period, options.results)
    others = {**OTHERS, **PUBLIC, "peers": partial(peers.run, nvrx=options.nvrx)}
    others["compiled"] = partial(compiled.run, nvrx=options.nvrx)
    others["features"] = partial(features.run, names=options.feature or features.FEATURES)
    if name == "scale":
        tables[name] = scale.run(options.nodes or [1_000, 10_000], options.repeat, options.idle, options.side)
    elif name == "watch":
        tables[name] = watchers.run(options.nodes or [10_000], options.repeat, options.idle)
    elif name == "late_seats":
        cases += late_seats.run(options.repeat, options.set_up, options.torchft)
    elif name == "rescue":
        _run_rescue(options, cases, tables)
    elif name == "shards":
        cases += rescue.shards(options.repeat, options.sharding or rescue.SHARDINGS, is_small=options.small)
    elif name == "snapshots":
        cases += rescue.snapshots(options.repeat, is_small=options.small)
    elif bench := others.get(name):
        cases += bench(options.repeat)
    elif name != "saved":
        cases += scenarios.run(name, options.repeat, options.peer_repeat, options.side)
    return True


def _show_saved(options: argparse.Namespace) -> bool:
    """Print the saved results, and draw the month if asked to. Return False if they are damaged or too few."""
    try:
        months = month.saved(options)
    except BenchFailed as error:
        print(error, file=sys.stderr)
        return False
    if costs := failure.load(options.results, options.period):
        print("\n".join(failure.table(costs)), end="\n\n")
    elif not months:
        print(f"{options.runs} has no run, and {options.results} no period of {options.period:g} s", file=sys.stderr)
        return False
    return month.show(options)


def _calm_month(options: argparse.Namespace) -> bool:
    """Play the calm month if it is named, and print its saved runs. Return whether all have passed their checks."""
    try:
        if "month" in options.names:
            print(", ".join(f"{key} {value}" for key, value in machine().items()))
            calm.run(options)
        return calm.show(options)
    except BenchFailed as error:
        print(error, file=sys.stderr)
        return False


def main(arguments: list[str] | None = None) -> int:
    """Run the selected benchmarks. Return 0, or 1 if something could not be measured."""
    options = parse(arguments)
    for each in (signal.SIGINT, signal.SIGTERM):
        signal.signal(each, signal.default_int_handler)  # so that started processes are ended in both cases
    names = ALL if "all" in options.names else list(dict.fromkeys(options.names))
    if options.calm:
        return int(not _calm_month(options))
    if names == ["saved"]:
        return int(not _show_saved(options))
    _compile_packages()
    cases: list[Case] = []
    tables: dict[str, object] = {}
    print(", ".join(f"{key} {value}" for key, value in machine().items()))
    failed = False
    for name in names:
        try:
            if name == "heaps":
                failure.compare_heaps(options.program or ["deepspeed"], options.repeat)
                continue
            failed |= not (month.run(options) if name == "month" else _run(name, options, cases, tables))
        except BenchFailed as error:
            print(f"{name}: could not be measured: {error}", file=sys.stderr)
            failed = True
    print()
    print("\n".join(line for case in cases for line in case.lines()))
    if options.json:
        write_json(options.json, cases, tables)
    if options.plot or {"month", "failure", "saved"} & set(names):
        failed |= not _show_saved(options)
    return int(failed)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
