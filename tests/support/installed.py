"""The project as users install it: `.ci/run wheel`.

The wheel is built from the source distribution, so that both are complete. The tests run beside copies of the other
files of the project, but without its source: they import what is installed.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.support.paths import ROOT

DIRECTORY = ROOT / "build" / "installed"
SOURCE = ("rendezvousd", "client", "build", "dist")
# What users without torch download, at most (MB). Most of it is gRPC.
DOWNLOAD_MAX_MB = 30
# Without tests of the source itself.
TESTS = tuple(f"tests/{part}" for part in ("daemon", "node", "api", "rescue", "inprocess", "project/test_manual.py"))


@dataclass(frozen=True)
class Environment:
    """A new virtual environment with a copy of the tests."""

    directory: Path

    @property
    def tests(self) -> Path:
        return self.directory / "project"

    def program(self, name: str) -> str:
        return str(self.directory / "venv" / "bin" / name)

    def pip(self, *arguments: str) -> None:
        run(self.program("python"), "-m", "pip", "--disable-pip-version-check", *arguments, "--quiet")

    def test(self, *arguments: str) -> None:
        """Run pytest. Raises CalledProcessError if a test fails."""
        run(self.program("python"), "-m", "pytest", "-p", "no:cacheprovider", *arguments, cwd=self.tests)


def run(*command: str, cwd: Path = ROOT) -> None:
    """Run a command with its output on the console. Raises CalledProcessError."""
    print("+", *command, flush=True)
    environ = {name: value for name, value in os.environ.items() if name not in ("PYTHONPATH", "VIRTUAL_ENV")}
    # The launcher looks for py-spy on the PATH first, where it may find that of another environment.
    environ["PATH"] = os.pathsep.join(filter(None, [os.path.dirname(command[0]), environ["PATH"]]))
    subprocess.run(command, cwd=cwd, env=environ, check=True)


def build(directory: Path) -> Path:
    """Return the wheel that the source distribution makes."""
    shutil.rmtree(directory, ignore_errors=True)
    run(sys.executable, "-m", "build", "--outdir", str(directory))
    [wheel] = directory.glob("*.whl")
    return wheel


def environment(directory: Path, python: str = sys.executable) -> Environment:
    """Return a new environment for this Python. It has no packages yet."""
    shutil.rmtree(directory, ignore_errors=True)
    made = Environment(directory)
    run(python, "-m", "venv", str(directory / "venv"))
    files = subprocess.run(["git", "ls-files"], cwd=ROOT, capture_output=True, text=True, check=True).stdout
    for name in files.splitlines():
        if name.partition("/")[0] not in SOURCE and (ROOT / name).exists():
            (made.tests / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, made.tests / name)
    return made


def check_manual(made: Environment, program: str) -> None:
    """Exit unless the help of an installed program ends with the path of an installed page."""
    shown = subprocess.run([made.program(program), "--help"], cwd="/", capture_output=True, text=True, check=True)
    page = Path(shown.stdout.rpartition("The manual is ")[2].strip())
    if (
        not page.is_relative_to(made.directory / "venv")
        or page.read_text() != (ROOT / "docs" / page.parent.name / page.name).read_text()
    ):
        sys.exit(f"{program} --help names {page}: expected a page that the wheel has installed")


def main(arguments: Sequence[str]) -> None:
    wheel = build(ROOT / "dist")
    made = environment(DIRECTORY)
    made.pip("download", "--dest", str(DIRECTORY / "downloads"), str(wheel))
    megabytes = sum(path.stat().st_size for path in (DIRECTORY / "downloads").iterdir()) / 1e6
    print(f"without torch, users download {megabytes:.1f} MB")
    if megabytes > DOWNLOAD_MAX_MB:
        sys.exit(f"expected at most {DOWNLOAD_MAX_MB} MB")
    made.pip("install", str(wheel))
    for program in ("rendezvousd", "rdzvctl", "rdzvrun"):
        check_manual(made, program)
    constraints = ("--constraint", str(ROOT / "constraints.txt"))
    made.pip("install", *constraints, os.environ.get("TORCH", "torch==2.13.0"), "numpy")
    made.pip("install", *constraints, f"{wheel}[torch,dev]")
    made.test(*(arguments or ("-n", "3", "-m", "not slow", "--dist", "loadgroup", *TESTS)))


if __name__ == "__main__":
    main(sys.argv[1:])
