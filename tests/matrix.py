"""Versions of Python, torch, grpcio and protobuf that work together: `make matrix`.

Each cell is a new environment with the wheel, in which some tests run. The results are in docs/versions.md. A cell that
cannot be installed, or was not run, says so there. The second table of that page is written too.

python -m tests.matrix "3.11 2.13.0 oldest" "3.12 none"    only the cells that begin so; the others keep their results
"""

from __future__ import annotations

import itertools
import shutil
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass

from tests import ended_calls, versions_page
from tests.installed import Environment, build, environment
from tests.paths import ROOT

DIRECTORY = ROOT / "build" / "matrix"
PYTHONS = ("3.10", "3.11", "3.12", "3.13", "3.14")
TORCHES = ("none", "2.4.1", "2.9.1", "2.13.0", "2.14.1", "2.16.0")
# The oldest ones that pyproject.toml accepts, and the newest that exist.
LIBRARIES = {"oldest": ("grpcio==1.62.*", "protobuf==4.25.*"), "newest": ("grpcio", "protobuf")}
TOOLS = ("pytest>=9,!=9.2.0", "pytest-timeout", "pytest-xdist", "hypothesis", "psutil", "numpy")
OF_THE_DAEMON = (
    "tests/sim/test_engine.py",
    "tests/wire/test_daemon.py",
    "tests/wire/test_service.py",
    "tests/unit/daemon/test_legacy.py",
)
WITH_TORCH = (
    *OF_THE_DAEMON,
    "tests/unit/inprocess/test_kept_group.py",
    "tests/unit/compat/test_cpython.py",
    "tests/unit/compat/test_torch_private.py",
    "tests/unit/observer/test_live_variables.py",
    "tests/wire/test_store_torch.py",
    "tests/e2e/rescue/test_rescue.py::test_seeded_faults_change_no_loop_with_batches",
    "tests/e2e/node/test_scenarios_basic.py",
    "tests/e2e/torchrun/test_plugin.py::test_two_nodes_of_two_workers",
    "tests/e2e/inprocess/test_inprocess.py::test_a_blocked_collective_ends_and_no_other_socket_does",
    "tests/e2e/inprocess/test_inprocess.py::test_survivors_keep_their_processes_and_the_training_its_losses",
)
NOT_RUN = "not run"
HEADER = ("Python", "torch", "oldest", "newest")


@dataclass(frozen=True)
class Cell:
    """One combination. Without torch ("none") only the daemon and rdzvctl are tested."""

    python: str
    torch: str
    libraries: str

    def __str__(self) -> str:
        return f"{self.python} {self.torch} {self.libraries}"

    def run(self, wheel: str) -> str:
        """Return the result for the table."""
        python = shutil.which(f"python{self.python}")
        if python is None or subprocess.run([python, "-c", ""], capture_output=True, check=False).returncode:
            return NOT_RUN
        made = environment(DIRECTORY, python)
        try:
            self._install(made, wheel)
        except subprocess.CalledProcessError:
            return "cannot be installed"
        tests = OF_THE_DAEMON if self.torch == "none" else WITH_TORCH
        try:
            made.test("-n", "2", "-q", "-m", "not slow", *tests)
            if self.torch != "none" and self.libraries == "newest":
                ended_calls.update(made.program("python"), made.tests)
        except subprocess.CalledProcessError:
            return "**fails**"
        return "passes"

    def _install(self, made: Environment, wheel: str) -> None:
        if self.torch != "none":
            made.pip("install", f"torch=={self.torch}")
        made.pip("install", wheel, *LIBRARIES[self.libraries], *TOOLS)


def cells() -> list[Cell]:
    """Return all combinations of the table."""
    return [Cell(*it) for it in itertools.product(PYTHONS, TORCHES, LIBRARIES)]


def read() -> dict[Cell, str]:
    """Return the results that the page has."""
    return {
        Cell(python, torch, libraries): result
        for python, torch, *results in versions_page.read(HEADER[0])[1:]
        for libraries, result in zip(LIBRARIES, results, strict=True)
    }


def write(results: dict[Cell, str]) -> None:
    """Write the results into the page."""
    rows = [
        (python, torch, *(results.get(Cell(python, torch, libraries), NOT_RUN) for libraries in LIBRARIES))
        for python, torch in itertools.product(PYTHONS, TORCHES)
    ]
    versions_page.write([HEADER, *(row for row in rows if set(row[2:]) != {NOT_RUN})])


def main(texts: Sequence[str]) -> None:
    wheel = build(ROOT / "dist")
    for cell in cells():
        if texts and not str(cell).startswith(tuple(texts)):
            continue
        result = cell.run(str(wheel))
        write({**read(), cell: result})
        print(cell, result, flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
