"""Run the sides of cells, and print their figures."""

from __future__ import annotations

import functools
import json
import os
import pstats
import shutil
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from tests import releases
from tests.bench.harness import BenchFailed, scenario
from tests.bench.sides import Ours
from tests.bench.structures import figures, files, text
from tests.bench.structures.cells import CELLS, Cell
from tests.support.paths import ROOT

SIDES = ("plain", "rescue")
SCRIPT = Path(__file__).with_name("worker") / "train.py"


@dataclass(frozen=True, slots=True)
class Settings:
    """How all cells are run."""

    sides: Sequence[str]  # of SIDES, or the version of a release
    scale: float
    steps: int | None  # in each epoch; None keeps those of the cell
    ranks: int
    bound_s: float  # of one side
    profiles: Path | None


@functools.cache
def _path_of(release: str) -> str:
    """Return the PYTHONPATH of a release. Its tests are removed, so that all sides run the same training."""
    folder = files.CACHE / f"release-{release}"
    folder.mkdir(parents=True, exist_ok=True)
    try:
        variables = releases.check_out(release, folder)
    except subprocess.CalledProcessError as error:
        raise BenchFailed(f"this checkout lacks the commit of release {release}") from error
    shutil.rmtree(folder / "tests")
    return variables["PYTHONPATH"]


def _train(cell: Cell, side: str, settings: Settings, profiles: Path | None) -> tuple[str, bool]:
    """Return the marks of one side, and whether it finished in time. Raises BenchFailed if the job fails."""
    with scenario() as scene:
        marks = scene.folder / "marks"
        marks.touch()
        release = "" if side in SIDES else _path_of(side)
        env = {
            "PYTHONPATH": os.pathsep.join(filter(None, (release, str(ROOT), os.environ.get("PYTHONPATH")))),
            "BENCH_MARKS": str(marks),
            "BENCH_PROFILES": str(profiles or ""),
            "HF_HUB_OFFLINE": "1",
        }
        flags = ("--rescue", f"--rescue-dir={scene.folder / 'rescues'}") if side != "plain" else ()
        worker = (str(SCRIPT), json.dumps(asdict(cell)), str(scene.folder / "out"))
        ours = Ours(
            worker=worker, has_events=False, env=env, options=(*flags, "--no-learn-imports", "--max-restarts=0")
        )
        began_at, launcher = time.monotonic(), ours.standalone(scene, settings.ranks)
        try:
            if launcher.wait(settings.bound_s):
                raise BenchFailed(scene.log_tails(40))
        except subprocess.TimeoutExpired:
            pass
        is_finished = launcher.returncode == 0
        print(f"  {side}: {'finished' if is_finished else 'OUT OF TIME'} after {time.monotonic() - began_at:.0f} s")
        for line in scene.log_of(launcher).read_text(errors="replace").splitlines():
            if "rdzv:" in line:
                print(f"    {line}")
        return marks.read_text(), is_finished


def _profile(name: str, cell: Cell, settings: Settings) -> None:
    for side in settings.sides if len(settings.sides) == 1 else ("rescue",):
        folder = settings.profiles.resolve() / f"{name}.{side}"
        folder.mkdir(parents=True, exist_ok=True)
        for path in folder.glob("*.prof"):
            path.unlink()
        _train(cell, side, settings, folder)
        for path in sorted(folder.glob("*.prof")):
            pstats.Stats(str(path)).sort_stats("cumulative").print_stats(25)


def _measure(name: str, cell: Cell, settings: Settings) -> tuple[dict[str, figures.Run], bool]:
    """Return the runs of a cell, and whether all finished. The last plain run stands in for one that is left out."""
    saved = files.CACHE / f"{name}-{cell.scale:g}-{cell.steps}-{settings.ranks}.plain"
    runs, are_finished = {}, True
    if "plain" not in settings.sides and saved.exists():
        print(f"  plain: measured {(time.time() - saved.stat().st_mtime) / 60:.0f} minutes ago")
        runs["plain"] = figures.parse(saved.read_text())
    for side in settings.sides:
        marks, is_finished = _train(cell, side, settings, None)
        runs[side] = figures.parse(marks)
        are_finished &= is_finished
        if side == "plain" and is_finished:
            saved.write_text(marks)
    print("\n".join(text.of_cell(runs)), flush=True)
    return runs, are_finished


def run(names: Sequence[str], settings: Settings) -> dict[str, object]:
    """Measure or profile these cells. Return what --rescue adds to each.

    Raises BenchFailed after the last cell if any has failed.
    """
    compared, unfinished, failed = {}, set(), []
    for name in names:
        cell = replace(CELLS[name], scale=settings.scale, steps=settings.steps or CELLS[name].steps)
        print(f"{name}: {cell.epochs} epochs of {cell.steps} steps, at scale {cell.scale:g}", flush=True)
        try:
            files.generate(cell)
            if settings.profiles:
                _profile(name, cell, settings)
                continue
            runs, are_finished = _measure(name, cell, settings)
        except (BenchFailed, ImportError) as error:
            print(error, file=sys.stderr, flush=True)
            failed.append(name)
            continue
        if runs.keys() >= set(SIDES):
            compared[name] = runs
        if not are_finished:
            unfinished.add(name)
    if compared:
        print("", *text.summary(compared, unfinished), sep="\n", flush=True)
    if failed:
        raise BenchFailed(f"these cells failed: {', '.join(failed)}")
    return {
        name: {
            **figures.added(runs["rescue"], runs["plain"])._asdict(),
            "all_threads_s": {side: figures.step_cost(run, runs["plain"]).all_s for side, run in runs.items()},
            "is_finished": name not in unfinished,
        }
        for name, runs in compared.items()
    }
