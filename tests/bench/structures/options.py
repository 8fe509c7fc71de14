"""The command line's options for the cells."""

from __future__ import annotations

import argparse
import fnmatch
from pathlib import Path

from tests.bench.structures.cells import CELLS
from tests.bench.structures.measure import SIDES, Settings
from tests.releases import LAST

GPT2 = "gpt2"  # the figures of GPT-2 124M, which are selected as a cell is
NAMES = (*CELLS, GPT2)


def _matching(pattern: str) -> list[str]:
    if found := fnmatch.filter(NAMES, pattern):
        return found
    raise argparse.ArgumentTypeError(f"no cell matches {pattern!r}; the cells are {', '.join(NAMES)}")


def _above(least: int, kind: type[float]):
    def number(text: str) -> float:
        if not least < (value := kind(text)) < float("inf"):
            raise argparse.ArgumentTypeError(f"must be greater than {least}")
        return value

    return number


def add_to(parser: argparse.ArgumentParser) -> None:
    """Add the options of the benchmark `rescue`."""
    add = parser.add_argument_group("options of rescue", f"The cells are {', '.join(NAMES)}.").add_argument
    add("--only", type=_matching, action="extend", metavar="CELL", help="a cell or a pattern with *; may be repeated")
    add("--scale", type=_above(0, float), default=1.0, metavar="X", help="multiply layers, rows and log entries (1)")
    add("--steps", type=_above(2, int), metavar="N", help="steps in an epoch (6 to 200, by the cell)")
    add("--ranks", type=_above(0, int), default=1, metavar="N", help="workers (1)")
    add("--bound", type=_above(0, float), default=400.0, metavar="S", help="end a side after this many seconds (400)")
    add("--release", choices=[LAST], help="also measure --rescue of this release, and print the ratios")
    add("--profile", type=Path, metavar="DIR", help="measure nothing; write cProfile's files of rank 0 to DIR")


def selected(options: argparse.Namespace) -> list[str]:
    """Return the names of the cells to run."""
    return list(dict.fromkeys(options.only or NAMES))


def settings(options: argparse.Namespace) -> Settings:
    """Return how the cells are run."""
    sides = [it for it in SIDES if it in options.side] or list(SIDES)
    if options.release:
        sides.append(options.release)
    return Settings(sides, options.scale, options.steps, options.ranks, options.bound, options.profile)
