"""Run one test of each feature in each environment, and write the table of tests/matrix.md: `.ci/run matrix`.

CELLS='3.13 newest:deepspeed' .ci/run matrix    only this environment and this cell; the others keep their results

That stage installs the environments. The output of each test is in build/matrix.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from xml.etree import ElementTree

from tests.support import versions_page
from tests.support.paths import ROOT
from tests.support.versions_page import FAILS, NOT_RUN, PASSES

BUILD = ROOT / "build"
LOGS = BUILD / "matrix"
JOBS = 3  # tests at a time; each of them often waits for its processes
VERSIONS = ("Python", "torch", "grpcio", "protobuf")


@dataclass(frozen=True)
class Feature:
    """A row. With `packages` the test needs these distributions, and a cell that passes has the first one's version."""

    title: str
    test: str
    packages: tuple[str, ...] = ()


_LOADERS = "tests/rescue/unit/worker/data/test_loader_processes.py::test_a_persistent_stream_"
_TRAINERS = "tests/rescue/e2e/test_rescue.py::test_seeded_faults_change_no_training[seeds0]"
FEATURES = {
    "zygote": Feature(
        "`rdzvrun --start-method=zygote`",
        "tests/node/e2e/test_oldest_python.py::test_two_nodes_recover_from_a_killed_worker_and_a_killed_node",
    ),
    "exec": Feature(
        "`rdzvrun --start-method=exec`",
        "tests/node/e2e/test_scenarios_nodes.py::"
        "test_root_cause_a_node_killed_in_a_collective_is_the_cause_and_uses_no_restart",
    ),
    "torchrun": Feature(
        "torchrun with the daemon",
        "tests/node/e2e/torchrun/test_plugin.py::test_a_lost_node_costs_no_restart_though_collectives_fail",
    ),
    "inprocess": Feature(
        "`--recovery=inprocess`",
        "tests/inprocess/e2e/test_inprocess.py::"
        "test_survivors_keep_their_processes_and_the_training_its_losses[new wrapper]",
    ),
    "loop": Feature(
        "`--rescue`: a loop", "tests/rescue/e2e/test_rescue.py::test_seeded_faults_change_no_loop_with_batches"
    ),
    "fork": Feature("`--rescue`: DataLoader workers, `fork`", f"{_LOADERS}begins_each_epoch_as_it_did[eager-epochs]"),
    "spawn": Feature(
        "`--rescue`: DataLoader workers, `spawn`", f"{_LOADERS}goes_on_in_processes_that_are_not_forked[spawn]"
    ),
    "forkserver": Feature(
        "`--rescue`: DataLoader workers, `forkserver`",
        f"{_LOADERS}goes_on_in_processes_that_are_not_forked[forkserver]",
    ),
    "fsdp2": Feature(
        "`--rescue`: FSDP2", "tests/rescue/e2e/test_shards.py::test_kills_change_no_sharded_loop[2-fsdp2]"
    ),
    "transformers": Feature("`--rescue`: Transformers", _TRAINERS, ("transformers", "pytorch-lightning")),
    "lightning": Feature("`--rescue`: Lightning", _TRAINERS, ("pytorch-lightning", "transformers")),
    "torchtitan": Feature(
        "`--rescue`: torchtitan",
        "tests/rescue/e2e/test_shards.py::test_seeded_faults_change_no_training_of_torchtitan",
        ("torchtitan",),
    ),
    "deepspeed": Feature(
        "`--rescue`: DeepSpeed",
        "tests/rescue/e2e/test_sharded_points.py::test_kills_change_no_training[2-accelerate:zero2:fp16]",
        ("deepspeed", "accelerate"),
    ),
    "compat": Feature("the private names of torch and Python", "tests/api/unit/compat"),
}

_PROBE = """
import importlib.metadata, json, os, platform, sys

base = sys.base_prefix
if os.path.isdir(f"{base}/conda-meta"):
    build = " (conda-forge)"
elif "pyenv" in base:
    build = " (pyenv)"
else:
    build = f" ({platform.freedesktop_os_release()['ID'].title()})" if base == "/usr" else ""
found = {"Python": platform.python_version() + build}
for name in sys.argv[1:]:
    try:
        found[name] = importlib.metadata.version(name).partition("+")[0]
    except importlib.metadata.PackageNotFoundError:
        pass
print(json.dumps(found))
"""


@dataclass(frozen=True)
class Environment:
    """A column. The packages in `folders` come before those of the Python."""

    python: Path
    folders: tuple[Path, ...] = ()

    def variables(self) -> dict[str, str]:
        """Return the environment variables of its processes."""
        return {**os.environ, "PYTHONPATH": os.pathsep.join(map(str, self.folders))}

    def versions(self) -> dict[str, str]:
        """Return the versions of Python and of the installed packages that the table names."""
        names = {*VERSIONS[1:], *(name for it in FEATURES.values() for name in it.packages)}
        found: dict[str, str] = json.loads(
            subprocess.check_output([self.python, "-c", _PROBE, *names], env=self.variables())
        )
        return found

    def run(self, test: str, log: Path) -> str:
        """Return the result of a test, whose output goes to `log`."""
        report = log.with_suffix(".xml")
        report.unlink(missing_ok=True)
        command = [str(self.python), "-m", "pytest", f"--junitxml={report}", test]
        with log.open("wb") as out:
            ended = subprocess.run(command, cwd=ROOT, env=self.variables(), stdout=out, stderr=out, check=False)
        return result_of(ended.returncode, report)


def _newest_torch() -> Path:
    lines = (ROOT / "requirements-newest-torch.txt").read_text().splitlines()
    return BUILD / next(it for it in lines if it.startswith("torch==")).replace("==", "-")


# The stage `matrix` of .ci/stages has the same names in CELLS.
ENVIRONMENTS = {
    "oldest": Environment(BUILD / "oldest/bin/python"),
    "3.10": Environment(BUILD / "python3.10/bin/python"),
    "default": Environment(Path(sys.executable)),
    "newest": Environment(Path(sys.executable), (_newest_torch(), BUILD / "packages")),
    **{it: Environment(BUILD / f"python{it}/bin/python") for it in ("3.12", "3.13", "3.14")},
}


def result_of(exit_code: int, report: Path) -> str:
    """Return the cell for pytest's exit code and JUnit report. A skipped test has not run."""
    if report.exists() and ElementTree.parse(report).find(".//skipped") is not None:
        return NOT_RUN
    return FAILS if exit_code else PASSES


def selected(words: Sequence[str]) -> dict[str, list[str]]:
    """Return the features of each environment for words such as `3.13` and `3.13:loop`. Raises ValueError."""
    chosen: dict[str, list[str]] = {}
    for word in words or ENVIRONMENTS:
        name, _, feature = word.partition(":")
        if name not in ENVIRONMENTS or (feature and feature not in FEATURES):
            raise ValueError(
                f"{word!r} is not ENVIRONMENT or ENVIRONMENT:FEATURE\n"
                f"environments: {' '.join(ENVIRONMENTS)}\nfeatures: {' '.join(FEATURES)}"
            )
        chosen.setdefault(name, []).extend([feature] if feature else FEATURES)
    return chosen


def record(name: str, versions: Mapping[str, str], cells: Mapping[str, str]) -> None:
    """Write cells of an environment into the page. Its other cells stay, unless they are of other versions."""
    columns = versions_page.read()
    head = {it: versions[it] for it in VERSIONS}
    kept = columns.get(name, {})
    columns[name] = {**(kept if head.items() <= kept.items() else {}), **head, **cells}
    titles = [*VERSIONS, *(it.title for it in FEATURES.values())]
    versions_page.write(titles, {it: columns[it] for it in ENVIRONMENTS if it in columns})


def start(pool: Executor, name: str, versions: Mapping[str, str], features: Sequence[str]) -> dict[str, Future[str]]:
    """Return the run of each feature whose packages are installed. Features that have the same test share one run."""
    tests = {it: FEATURES[it].test for it in features if versions.keys() >= set(FEATURES[it].packages)}
    runs: dict[str, Future[str]] = {}
    for key, test in tests.items():
        if test not in runs:
            runs[test] = pool.submit(ENVIRONMENTS[name].run, test, LOGS / f"{name}-{key}.log")
    return {key: runs[test] for key, test in tests.items()}


def measure(name: str, versions: Mapping[str, str], features: Sequence[str], runs: Mapping[str, Future[str]]) -> bool:
    """Write each cell of an environment when its run has ended. Return whether one fails."""
    has_failed = False
    for key in features:
        feature, cell = FEATURES[key], runs[key].result() if key in runs else NOT_RUN
        if feature.packages and cell == PASSES:
            cell = versions[feature.packages[0]]
        record(name, versions, {feature.title: cell})
        print(f"{name}:{key} {cell}", flush=True)
        has_failed |= cell == FAILS
    return has_failed


def main(words: Sequence[str]) -> int:
    try:
        chosen = selected(words)
    except ValueError as error:
        sys.exit(str(error))
    LOGS.mkdir(parents=True, exist_ok=True)
    versions = {it: ENVIRONMENTS[it].versions() for it in chosen}
    pool = ThreadPoolExecutor(JOBS)
    try:
        runs = {it: start(pool, it, versions[it], chosen[it]) for it in chosen}
        return min(1, sum(measure(it, versions[it], chosen[it], runs[it]) for it in chosen))
    finally:
        pool.shutdown(cancel_futures=True)  # after Ctrl-C no further test starts


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
