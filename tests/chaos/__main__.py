"""Chaos: two real jobs with random faults of every kind, and a checker that reads the records of all processes.

python -m tests.chaos short [--backend etcd] [--seed N]

python -m tests.chaos soak --minutes 60 [--seed N] runs all backends, with the same time for each.

python -m tests.chaos check HISTORY checks an earlier run again.
"""

from __future__ import annotations

import argparse
import math
import random
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import get_args

from tests.chaos import sandbox
from tests.chaos.checker import check
from tests.chaos.history import HistoryReader
from tests.chaos.programs import NotReady
from tests.chaos.report import print_report, print_usage
from tests.chaos.run import ChaosRun, RunFailed, end_quietly
from tests.chaos.schedule import Backend, short, soak

SEED_MAX = 2**31 - 1


def parse(arguments: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m tests.chaos", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    modes = parser.add_subparsers(dest="mode", required=True)
    for name in ("short", "soak"):
        mode = modes.add_parser(name)
        mode.add_argument("--backend", choices=get_args(Backend), action="append", help="default: all")
        mode.add_argument("--seed", type=int, default=random.SystemRandom().randint(0, SEED_MAX))
        mode.add_argument("--out", type=Path, help="a directory for histories and logs; default: a new one")
        mode.add_argument("--die-with-parent", action="store_true", help="end when the process that started this does")
        if name == "soak":
            mode.add_argument("--minutes", type=float, default=60.0, help="of faults, all backends together (60)")
            mode.add_argument(
                "--faults", type=float, default=math.inf, help="end earlier, after this many for each backend"
            )
    modes.add_parser("check").add_argument("history", type=Path)
    return parser.parse_args(arguments)


def main() -> int:
    """Return 0 if all rules hold, 1 if one is broken, and 2 if the run failed."""
    options = parse(sys.argv[1:])
    if options.mode == "check":
        return check_history(options.history)
    if why := sandbox.missing():
        print(f"chaos cannot be played here: {why}", file=sys.stderr)
        return 2
    backends: list[Backend] = options.backend or list(get_args(Backend))
    out = options.out or Path(tempfile.mkdtemp(prefix="rdzv-chaos-"))
    if len(backends) > 1:  # one sandbox for each
        return max(apart(options, backend, out / backend, len(backends)) for backend in backends)
    sandbox.enter(die_with_parent=options.die_with_parent)
    end_quietly()
    return play(options, backends[0], out)


def apart(options: argparse.Namespace, backend: Backend, out: Path, share: int) -> int:
    """Run the same with one backend, in another process."""
    command = [sys.executable, "-m", "tests.chaos", options.mode, "--backend", backend, "--seed", str(options.seed)]
    command += ["--out", str(out), "--die-with-parent"]
    if options.mode == "soak":
        command += ["--minutes", str(options.minutes / share), "--faults", str(options.faults)]
    return subprocess.run(command, check=False).returncode


def play(options: argparse.Namespace, backend: Backend, out: Path) -> int:
    """Run the job once, and print the result of the checker."""
    out.mkdir(parents=True, exist_ok=True)
    print(f"chaos: {options.mode}, {backend}, seed {options.seed}, in {out}", flush=True)
    chaos = ChaosRun(out, backend, options.seed)
    failed = 0
    try:
        if options.mode == "short":
            chaos.play(short(backend, options.seed))
        else:
            chaos.play(soak(backend, options.seed), time.monotonic() + options.minutes * 60, options.faults)
    except (RunFailed, NotReady) as over:
        print(f"the game is over: {over}", file=sys.stderr)
        failed = 1
    for job in chaos.jobs:
        print(f"job {job.run_id}:", flush=True)
        failed = max(failed, check_history(job.history_file))
        if options.mode == "soak":
            print_report(job.events())
    if options.mode == "soak":
        print_usage(chaos.usage)
    return failed


def check_history(history: Path) -> int:
    reader = HistoryReader(history)
    reader.more()
    found = check(reader.events)
    for violation in found:
        print(f"VIOLATION {violation}")
    print(f"{len(reader.events)} events, {len(found)} violations", flush=True)
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
