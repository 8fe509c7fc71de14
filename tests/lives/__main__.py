"""Draw programs and lives, run them with real launchers, and compare them with the same programs without us."""

import argparse
import os
import sys
import time
import traceback
from concurrent.futures import ThreadPoolExecutor, as_completed

import msgspec

from tests.lives import printing
from tests.lives.forking.interpreters import Interpreters
from tests.lives.life import KINDS, WAYS, Life, draw
from tests.lives.programs.habits import HABITS
from tests.lives.programs.habits.habit import DRIVERS
from tests.lives.shrinking import shrink
from tests.lives.trial import try_life


def count(text):
    if int(text) < 1:
        raise argparse.ArgumentTypeError("expected 1 or more")
    return int(text)


def printed_life(text):
    try:
        life = msgspec.json.decode(text, type=Life)
    except msgspec.DecodeError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    unknown = set(life.program.habits) - set(HABITS) | {event.kind for event in life.events} - set(KINDS)
    unknown |= {life.program.driver} - set(DRIVERS.split()) | {life.way} - set(WAYS)
    if unknown or not life.is_valid():
        raise argparse.ArgumentTypeError(f"unknown: {', '.join(unknown)}" if unknown else "its parts do not fit")
    return life


def parse():
    parser = argparse.ArgumentParser(prog="python -m tests.lives", description=__doc__)
    jobs = 3 * len(os.sched_getaffinity(0))  # a life mostly waits
    parser.add_argument("--first", type=int, default=0, metavar="N", help="the first seed (0)")
    parser.add_argument("--seeds", type=count, default=20, metavar="COUNT", help="the number of lives (20)")
    parser.add_argument("--jobs", type=count, default=jobs, metavar="COUNT", help="lives at a time (3 for each core)")
    parser.add_argument("--no-shrink", action="store_true", help="only list the failures")
    parser.add_argument("--no-forks", action="store_true", help="start each process as it starts for a user")
    parser.add_argument("--life", type=printed_life, metavar="JSON", help="run a printed life, and show its consoles")
    return parser.parse_args()


def search(options, run, pool):
    """Return whether all lives were right."""
    began = time.monotonic()
    seeds = {pool.submit(run, draw(seed)): seed for seed in range(options.first, options.first + options.seeds)}
    trials = {}
    for future in as_completed(seeds):
        if error := future.exception():
            print(f"seed {seeds[future]}: not evaluated", "".join(traceback.format_exception(error)), sep="\n")
        else:
            trials[seeds[future]] = future.result()
            print(f"seed {seeds[future]}: {printing.headline(future.result())}")
    rate = 3600 * len(seeds) / (time.monotonic() - began)
    failed = sorted(seed for seed, trial in trials.items() if trial.verdict.problems)
    print("", printing.meetings(trials.values()), "", printing.excuses(trials.values()), sep="\n")
    print(f"{sum(trial.verdict.has_stepped_aside for trial in trials.values()):4} x stepped aside")
    if not options.no_shrink:
        for seed, small in zip(failed, pool.map(lambda seed: shrink(trials[seed], run), failed), strict=True):
            print(f"\n# seed {seed}, shrunk\n{printing.reproduction(small)}")
    print(f"\n{len(trials) - len(failed)} of {len(seeds)} lives are right, at {rate:.0f} an hour; wrong: {failed}")
    return not failed and len(trials) == len(seeds)


def main():
    options = parse()
    sys.stdout.reconfigure(line_buffering=True)
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    with ThreadPoolExecutor(options.jobs) as pool, Interpreters() as interpreters:

        def run(life):
            return try_life(life, sys.executable if options.no_forks else interpreters.python(life.program.driver))

        if options.life:
            trial = run(options.life)
            print(printing.consoles(trial), printing.headline(trial), sep="\n")
            return bool(trial.verdict.problems)
        try:
            return not search(options, run, pool)
        finally:
            pool.shutdown(wait=False, cancel_futures=True)


if __name__ == "__main__":
    sys.exit(main())
