"""The core works without `--rescue`, the rehearsals, in-process recovery and the self-test: `.ci/run core`.

The smoke cases of the core run in a copy without those parts. The copy has its own environment, which takes the other
packages from the usual one. So no process can import the checkout, whatever its variables are.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

from tests.support.installed import Environment, run
from tests.support.paths import ROOT

DIRECTORY = ROOT / "build" / "core"
OPTIONAL = tuple(f"client/rdzv/{name}" for name in ("rescue/", "rehearsal/", "inprocess/", "state/", "declared.py"))
PARTS = ("daemon", "node", "api")
IMPORT_ALL = """
import importlib, importlib.util, sys
import pytorch_lightning  # its callback takes the package that the script has imported
copy, *names = sys.argv[1:]
for name in names:
    assert importlib.import_module(name).__file__.startswith(copy), f"{name} is not from the copy"
for name in ("rdzv.rescue", "rdzv.inprocess", "rdzv.state"):
    assert importlib.util.find_spec(name) is None, f"{name} is still there"
"""


def copy_core(copy: Path) -> None:
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    for name in subprocess.check_output(command, cwd=ROOT, text=True).split("\0"):
        if (ROOT / name).is_file() and not name.startswith(OPTIONAL):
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


def smoke_files() -> list[str]:
    files = [path for part in PARTS for path in sorted((ROOT / "tests" / part).rglob("test_*.py"))]
    return [str(path.relative_to(ROOT)) for path in files if "mark.smoke" in path.read_text()]


def core_modules(copy: Path) -> list[str]:
    """Return the names of the core's modules, without those that act when they are imported."""
    files = [path for folder in ("rendezvousd", "client") for path in sorted((copy / folder).rglob("*.py"))]
    paths = [str(path.relative_to(copy)) for path in files if "_pb2" not in path.name]
    names = [path.removeprefix("client/").removesuffix(".py").removesuffix("/__init__") for path in paths]
    return [name.replace("/", ".") for name in names if not name.endswith(("__main__", "sitecustomize"))]


def main(options: list[str]) -> None:
    shutil.rmtree(DIRECTORY, ignore_errors=True)
    made = Environment(DIRECTORY)
    copy_core(made.tests)
    create_environment(made)
    try:
        command = [made.program("python"), "-I", "-c", IMPORT_ALL, str(made.tests), *core_modules(made.tests)]
        subprocess.run(command, check=True)
        run(made.program("rdzvctl"), "--version")
        made.test("-m", "smoke and not slow and not system", "-n", "6", "--dist=loadgroup", *options, *smoke_files())
    except subprocess.CalledProcessError:
        sys.exit("If `make test` passes, the core needs an optional part.")


if __name__ == "__main__":
    main(sys.argv[1:])
