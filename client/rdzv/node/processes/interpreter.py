"""Check the workers' interpreter before it runs anything."""

from __future__ import annotations

import importlib.machinery
import importlib.util
import os
import shlex
import shutil
import sys
from collections.abc import Mapping
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple, Protocol

import rendezvousd
from rdzv.compat.swallowed import suppress
from rendezvousd.common.releases import VERSION, installed_in

QUERY_S = 20.0  # an interpreter starts in some hundredths of a second, or in seconds from a slow shared file system
RECENT = (3, 10)  # the oldest version for the zygote
_CODE = """
import importlib.util, sys
found = [int(importlib.util.find_spec(name) is not None) for name in ("torch", "rdzv")]
sys.path[:] = filter(None, sys.path)  # the working directory may be a checkout, which a script does not import
print("\\npackage:" + (getattr(importlib.util.find_spec("rendezvousd"), "origin", None) or ""))
print(*sys.version_info[:2], *found)
"""

# Search for a module like `python -m`, without importing it. A package may change its search path during its import, so
# it is imported if this is the only way.
_FIND = """
import importlib.util, sys
name, path, full = sys.argv[1], None, ""
for part in [*name.split("."), "__main__"]:
    if full and not path:
        print(int(part == "__main__"))
        break
    full = (full + "." + part).lstrip(".")
    spec = next((s for finder in sys.meta_path if (s := finder.find_spec(full, path))), None)
    if spec is None:
        try:
            print(int(path is not None and importlib.util.find_spec(full) is not None))
        except ImportError:
            print(0)
        break
    path = spec.submodule_search_locations
else:
    print(1)
"""


class Workload(Protocol):
    """What the workers run, and how they start."""

    @property
    def training_script(self) -> str: ...
    @property
    def module(self) -> bool: ...
    @property
    def no_python(self) -> bool: ...
    @property
    def start_method(self) -> str: ...
    @property
    def reports_steps(self) -> bool: ...
    @property
    def rescue(self) -> bool: ...


def workers_python(environ: Mapping[str, str]) -> str:
    """Return the interpreter that runs the workers, unless they are other programs."""
    return environ.get("PYTHON_EXEC") or sys.executable


def active_python(environ: Mapping[str, str]) -> str:
    """Return the Python for the workers if ours has no torch, as after `uv tool install`, and the user's has it.

    That is the one which `python` would run, or else that of the active environment. Empty: the workers run in the
    Python of `workers_python`.
    """
    if environ.get("PYTHON_EXEC") or _has_own_torch(environ):
        return ""
    path = environ.get("PATH")
    on_path = shutil.which("python", path=path) or shutil.which("python3", path=path)
    for python in map(os.path.abspath, filter(None, (on_path, _python_of_prefix(environ)))):
        about = _about(python, environ)
        if about.has_replied and about.has_torch:
            return "" if python == sys.executable else python
    return ""


def _has_own_torch(environ: Mapping[str, str]) -> bool:
    """A torch in PYTHONPATH, as from `module load`, is found by each Python, and was built for only one."""
    if not _about(sys.executable, environ).has_torch:
        return False
    given = set(map(os.path.abspath, filter(None, environ.get("PYTHONPATH", "").split(os.pathsep))))
    spec = importlib.util.find_spec("torch") if given else None
    if spec is None or not given.intersection(map(os.path.dirname, spec.submodule_search_locations or ())):
        return True
    own = [folder for folder in sys.path if folder not in given or folder.startswith(sys.prefix + os.sep)]
    return importlib.machinery.PathFinder.find_spec("torch", own) is not None


def _python_of_prefix(environ: Mapping[str, str]) -> str:
    """Return the Python of the active virtual or conda environment. Empty: there is none."""
    prefix = environ.get("VIRTUAL_ENV") or environ.get("CONDA_PREFIX")
    python = os.path.join(prefix, "bin", "python") if prefix else ""
    return python if os.path.exists(python) else ""


def how_to_install(environ: Mapping[str, str]) -> str:
    """Return the command that installs this rendezvousd in the workers' Python."""
    python = workers_python(environ)
    has_pip = _has_module(python, "pip", environ)
    installer = [python, "-m", "pip", "install"] if has_pip else ["uv", "pip", "install", "--python", python]
    return shlex.join([*installer, _own_source()])


def _own_source() -> str:
    """Return where this installation has come from, as installers record it (PEP 610)."""
    import json
    from importlib import metadata  # slow to import
    from urllib.parse import unquote

    with suppress(metadata.PackageNotFoundError, ValueError, KeyError):
        installed = metadata.distribution("rendezvousd")
        if (text := installed.read_text("direct_url.json")) is None:
            return f"rendezvousd=={installed.version}"
        source = json.loads(text)
        url: str = source["url"]
        if repository := source.get("vcs_info"):
            return f"{repository['vcs']}+{url}@{repository['commit_id']}"
        return unquote(url.removeprefix("file://")) if url.startswith("file://") else url
    return "PATH_OF_THE_CHECKOUT"


def problem(options: Workload, environ: Mapping[str, str]) -> str:
    """Return why workers cannot run; empty: no problem was found. This does not import torch."""
    if options.no_python:
        return ""  # other programs are not checked
    python, module = workers_python(environ), options.training_script
    if not has_torch(options, environ):
        return f"no torch in {python}: {_how_to_get_torch(environ)}"
    if release := other_release(options, environ):
        return f"{python} has rendezvousd {release}, and needs the {VERSION} of rdzvrun: {how_to_install(environ)}"
    if options.module and not _has_module(python, module, environ):
        script = f"; for the script {module}, leave out -m" if os.path.isfile(module) else ""
        if not script and (other := other_environment(environ)):
            script = f"; {other}"
        return f"-m {module}: no such module in {os.getcwd()}, nor installed for {python}{script}"
    return ""


def other_release(options: Workload, environ: Mapping[str, str]) -> str:
    """Return the release that new workers would run, if it is not that of this process. Empty: it is. Blocks.

    Rule "One release": A launcher starts no worker with another release of rendezvousd than its own. It refuses the
    start if the workers' Python has one, and leaves its job if an installation is replaced later.
    Why: They share memory, messages and hooks that have no version.
    Checked in tests/releases/test_replaced_installation.py.
    """
    of_workers = "" if options.no_python else _about(workers_python(environ), environ).package
    for package in filter(None, (rendezvousd.__path__[0], of_workers)):
        with suppress(OSError):  # a worker that needs these files reports the error
            if (release := installed_in(Path(package))) != VERSION:
                return release
    return ""


def _how_to_get_torch(environ: Mapping[str, str]) -> str:
    if environ.get("PYTHON_EXEC"):
        return f"{workers_python(environ)} -m pip install torch"
    return "activate an environment that has torch, or name its Python in PYTHON_EXEC"


def other_environment(environ: Mapping[str, str]) -> str:
    """Return a line if the user has activated another environment than that of the workers. Empty: it is the same."""
    python, active = workers_python(environ), _python_of_prefix(environ)
    if not active or environ.get("PYTHON_EXEC"):
        return ""
    prefix = os.path.dirname(os.path.dirname(active))
    if os.path.realpath(prefix) == os.path.realpath(sys.prefix):
        return ""
    return (
        f"the workers run {python}, and the active environment is {prefix}; "
        f"install rendezvousd there, or set PYTHON_EXEC={shlex.quote(active)}"
    )


def notes(options: Workload, environ: Mapping[str, str]) -> list[str]:
    """Return a line for each reason why workers start in an unusual way."""
    python = workers_python(environ)
    if not has_torch(options, environ):
        return [f"no torch in {python}: no bootstrap store is served, and MASTER_PORT is a free port"]
    found = []
    older, recent = (".".join(map(str, version)) for version in (_about(python, environ).version, RECENT))
    if options.start_method == "zygote" and not is_recent(environ):
        found.append(f"PYTHON_EXEC is Python {older}: workers start without a zygote, which needs {recent}")
    for flag, is_given in (("--progress=optimizer", options.reports_steps), ("--rescue", options.rescue)):
        if is_given and not is_recent(environ):
            found.append(f"PYTHON_EXEC is Python {older}: {flag} has no effect, because it needs {recent}")
    if options.rescue and is_recent(environ) and not has_rdzv(environ):
        found.append(f"--rescue has no effect without rendezvousd in the workers' Python: {how_to_install(environ)}")
    return found


def has_torch(options: Workload, environ: Mapping[str, str]) -> bool:
    """Return whether workers and the store server can import torch, as far as known."""
    return _about(workers_python(environ), environ).has_torch or (not options.no_python and _beside(options))


def has_rdzv(environ: Mapping[str, str]) -> bool:
    """Return whether the workers' Python has rendezvousd. If not, rdzv.bare.lending serves the hooks for steps."""
    return _about(workers_python(environ), environ).has_rdzv


def is_python(environ: Mapping[str, str]) -> bool:
    """Return whether the workers' interpreter is known to take Python's options. PYTHON_EXEC may name any program."""
    return _about(workers_python(environ), environ).has_replied


def is_recent(environ: Mapping[str, str]) -> bool:
    """Return whether the workers' interpreter can run our programs, such as the zygote."""
    return _about(workers_python(environ), environ).version >= RECENT


def _beside(options: Workload) -> bool:
    """Return whether torch is in the script's own folder, which is searched first."""
    first = "" if options.module else os.path.dirname(os.path.realpath(options.training_script))
    return importlib.machinery.PathFinder.find_spec("torch", [first]) is not None


class _Python(NamedTuple):
    """An interpreter, and which packages it finds."""

    version: tuple[int, ...]
    has_torch: bool
    has_rdzv: bool
    package: str = ""  # the folder of its rendezvousd, if it is not this process and has one
    has_replied: bool = True  # False: the other fields are assumed


def _about(python: str, environ: Mapping[str, str]) -> _Python:
    if python == sys.executable:
        return _Python(sys.version_info[:2], importlib.util.find_spec("torch") is not None, has_rdzv=True)
    return _query(python, frozenset(environ.items()))


@lru_cache(maxsize=4)
def _query(python: str, environ: frozenset[tuple[str, str]]) -> _Python:
    """Ask the interpreter. If it cannot be run, assume the same as here: the start of the workers will report the
    error."""
    output = _run(dict(environ), python, "-c", _CODE)
    numbers = _numbers(output)
    if len(numbers) < 4:
        return _Python(sys.version_info[:2], has_torch=True, has_rdzv=True, has_replied=False)
    *_, major, minor, has_torch, has_rdzv = numbers
    origin = output.rpartition("\npackage:")[2].partition("\n")[0]
    return _Python((major, minor), bool(has_torch), bool(has_rdzv), os.path.dirname(origin))


def _has_module(python: str, module: str, environ: Mapping[str, str]) -> bool:
    """Return whether `python -m module` finds the module, or True if the interpreter cannot be run."""
    numbers = _numbers(_run(environ, python, "-c", _FIND, module))
    return not numbers or bool(numbers[-1])


def _numbers(output: str) -> list[int]:
    return [int(word) for word in output.split() if word.isdecimal()]


def _run(environ: Mapping[str, str], *argv: str) -> str:
    """Return what a command prints; nothing if it fails."""
    import subprocess  # rarely needed, and this module is imported with the command line

    with suppress(OSError, subprocess.TimeoutExpired):
        done = subprocess.run(
            argv,
            env=dict(environ),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            timeout=QUERY_S,
            check=False,
        )
        return os.fsdecode(done.stdout)
    return ""
