"""The core works without `--rescue`, in-process recovery and the self-test: `make test-core`.

The tests run in a copy without those parts. The copy has its own environment, which takes the other packages from
the usual one. So no process can import the checkout, whatever its variables are.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

from tests import source_parts
from tests.installed import Environment, run
from tests.paths import ROOT

DIRECTORY = ROOT / "build" / "core"
UNIT_TESTS = (
    "tests/unit/daemon/core/rules",
    "tests/unit/node/agent",
    "--ignore=tests/unit/node/agent/test_late_seats.py",  # this one also tests the in-process worker
)
JOBS = (
    "tests/e2e/api/test_worker_api.py",
    "tests/e2e/daemon/test_hosting.py",
    "tests/e2e/node/test_agreed_stop.py",
    "tests/e2e/node/test_hangs.py",
    "tests/e2e/node/test_scenarios_basic.py",  # a job survives a kill
    "tests/e2e/node/test_scenarios_nodes.py",
    "tests/e2e/node/test_wrap.py",
)
IMPORT_ALL = """
import importlib, importlib.util, sys
import pytorch_lightning  # its callback takes the package that the script has imported
copy, *names = sys.argv[1:]
for name in names:
    assert importlib.import_module(name).__file__.startswith(copy), f"{name} is not from the copy"
for name in ("rdzv.rescue", "rdzv.inprocess", "rdzv.rescue.self_test"):
    assert importlib.util.find_spec(name) is None, f"{name} is still there"
"""


def copy_core(copy: Path) -> None:
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    for name in subprocess.check_output(command, cwd=ROOT, text=True).split("\0"):
        if (ROOT / name).is_file() and source_parts.part_of(name) not in source_parts.OPTIONAL:
            (copy / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, copy / name)


def create_environment(made: Environment) -> None:
    """Python reads no .pth file in a folder that such a file names, so the checkout's editable install is left out."""
    venv.create(made.directory / "venv", symlinks=True)
    (packages,) = made.directory.glob("venv/lib/*/site-packages")
    (packages / "core.pth").write_text(f"{made.tests}\n{made.tests / 'client'}\n{sysconfig.get_path('purelib')}\n")
    programs = Path(sysconfig.get_path("scripts"))
    for name in ("rendezvousd", "rdzvrun", "rdzvctl", "torchrun"):
        script = Path(shutil.copy(programs / name, made.program(name)))
        script.write_text(script.read_text().replace(str(programs), str(script.parent)))
    Path(made.program("py-spy")).symlink_to(programs / "py-spy")


def core_modules() -> list[str]:
    """Return the names of the core's modules, without those that act when they are imported."""
    paths = [path for path in source_parts.modules() if source_parts.part_of(path) not in source_parts.OPTIONAL]
    names = [path.removeprefix("client/").removesuffix(".py").removesuffix("/__init__") for path in paths]
    return [name.replace("/", ".") for name in names if not name.endswith(("__main__", "sitecustomize"))]


def main(options: list[str]) -> None:
    shutil.rmtree(DIRECTORY, ignore_errors=True)
    made = Environment(DIRECTORY)
    copy_core(made.tests)
    create_environment(made)
    try:
        command = [made.program("python"), "-I", "-c", IMPORT_ALL, str(made.tests), *core_modules()]
        subprocess.run(command, check=True)
        run(made.program("rdzvctl"), "--version")
        made.test("--target=test", "-n", "4", "--dist=loadgroup", *options, *JOBS, *UNIT_TESTS)
    except subprocess.CalledProcessError:
        sys.exit("If `make test` passes, the core needs a part that tests/source_parts.py calls optional.")


if __name__ == "__main__":
    main(sys.argv[1:])
