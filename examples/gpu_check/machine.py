"""Find out what this machine has, and make the checkout runnable in the environment that the user trains in."""

from __future__ import annotations

import importlib.metadata
import importlib.util
import json
import os
import platform
import re
import shutil
import subprocess
import sys
from dataclasses import dataclass

from jobs import FOLDER, ROOT, Layout

DESCRIBE = """
import json, torch, rdzv
names = [torch.cuda.get_device_name(at) for at in range(torch.cuda.device_count())]
nccl = ".".join(map(str, torch.cuda.nccl.version())) if names else None
versions = {"rendezvousd": rdzv.__version__, "torch": torch.__version__, "CUDA": torch.version.cuda, "NCCL": nccl}
free = [torch.cuda.mem_get_info(at)[0] for at in range(min(2, len(names)))]
print(json.dumps([names, versions, min(free, default=0)]))
"""


@dataclass
class Machine:
    cards: list[str]  # the models of those that the check uses
    versions: dict[str, str | None]
    free_bytes: int  # on the fullest of them
    layout: Layout  # of a job with as many ranks as possible, up to two

    @property
    def has_stand_ins(self) -> bool:
        return bool(self.cards) and "STAND_IN_HOST" in os.environ

    @property
    def has_real_gpu(self) -> bool:
        return bool(self.cards) and not self.has_stand_ins

    @property
    def alone(self) -> Layout:
        """The layout for times, in which no two ranks share a card."""
        return Layout(launchers=1, workers=len(self.cards) or 2)


def find() -> Machine:
    """Exits if torch cannot describe the devices."""
    done = subprocess.run([sys.executable, "-c", DESCRIBE], capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"{done.stderr}torch cannot describe the devices")
    names, versions, free_bytes = json.loads(done.stdout.splitlines()[-1])
    versions |= {"Python": platform.python_version(), "Linux": platform.release().partition("-")[0]}
    layout = Layout(launchers=2, workers=1) if len(names) == 1 else Layout(launchers=1, workers=2)
    return Machine(names[:2], versions, free_bytes, layout)


def install() -> None:
    """Let the jobs import this checkout. Dependencies that the environment lacks go to FOLDER. Exits if that fails."""
    packages = FOLDER / "packages"
    sys.path.insert(0, str(packages))
    _prepend("PYTHONPATH", ROOT, ROOT / "client", packages)
    _prepend("PATH", packages / "bin")
    listed = (ROOT / "pyproject.toml").read_text().partition("\ndependencies = [")[2].partition("\n]")[0]
    missing = [it for it in re.findall(r'^ +"(.+?)",', listed, re.MULTILINE) if not _is_met(it)]
    if missing and subprocess.call([*_installer(), "--quiet", "--upgrade", f"--target={packages}", *missing, "py-spy"]):
        sys.exit(f"cannot install {', '.join(missing)} in {packages}")


def _installer() -> list[str]:
    """Exits if there is none."""
    if importlib.util.find_spec("pip") is not None:
        return [sys.executable, "-m", "pip", "install"]
    if shutil.which("uv") is None:
        sys.exit("the dependencies of rendezvousd are missing, and neither pip nor uv is there to install them")
    return ["uv", "pip", "install", "-p", sys.executable]


def _is_met(text: str) -> bool:
    try:
        from packaging.requirements import Requirement

        wanted = Requirement(text)
        is_needed = wanted.marker is None or wanted.marker.evaluate()
        return not is_needed or wanted.specifier.contains(importlib.metadata.version(wanted.name), prereleases=True)
    except ImportError:  # also that of a missing distribution
        return False


def _prepend(name: str, *folders: object) -> None:
    os.environ[name] = os.pathsep.join(filter(None, (*map(str, folders), os.environ.get(name))))
