"""Describe what should be the same on all nodes of a job, without importing any of it. All functions block."""

from __future__ import annotations

import glob
import hashlib
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterable, Iterator, Mapping

import rdzv
import rendezvousd.common
from rdzv.compat.swallowed import log_swallowed, suppress
from rdzv.node.cli.options import Options
from rdzv.node.processes.interpreter import QUERY_S, workers_python

SCRIPT, GPUS = "script", "gpus"
SCRIPT_BYTES = 16 << 20
VARIABLES_MAX = 32
DRIVERS, DEV = ("/proc/driver/nvidia/version", "/sys/module/amdgpu/version"), "/dev"
PACKAGES = (
    *("torch", "torchvision", "triton", "numpy", "transformers", "accelerate", "datasets", "tokenizers", "peft", "trl"),
    *("deepspeed", "lightning", "pytorch_lightning", "torchtitan", "megatron_core", "transformer_engine", "flash_attn"),
)
_INSTALLED = re.compile(r"(\w+)-(\d[^-]*)(?:-py[\d.]+)?\.(?:dist|egg)-info")
_ASK = "import sys; print(sys.version.split()[0], *sys.path[1:], sep='\\n')"

# Variables that name the hardware, the files or the logs of one host.
_OF_HOST = re.compile(
    r"IFNAME|_HCA|_GID_|DEBUG|_LOG|HOST|NODE|RANK|_ID$|_ADDR|_FILE|_PATH|_DIR|_HOME|_ROOT|_DEV$|_DEVICES?$|AFFINITY|BINDINGS"
)
_SECRET = re.compile(r"KEY|TOKEN|SECRET|PASS|PIN|CRED|AUTH|CERT")
_HAS_WORDS = re.compile(r"NCCL_(?:ALGO|PROTO|NET|VERSION|SOCKET_FAMILY|\w+_LEVEL)|GLOO_DEVICE_TRANSPORT")
_NUMBER = re.compile(r"-?\d{0,10}")


class Describer:
    """Reads the host once, and the script each time, because workers of a later round run an edited one."""

    def __init__(self, options: Options, environ: Mapping[str, str]) -> None:
        self._options, self._environ = options, environ
        self._host: dict[str, str] | None = None
        self._folders: list[str] = []

    def describe(self) -> dict[str, str]:
        if self._host is None:
            # Another program may run any Python.
            version, self._folders = ("", []) if self._options.no_python else _python(self._environ)
            found = {"python": version, **packages(self._folders), **_devices(self._environ)}
            self._host = {name: value for name, value in found.items() if value} | variables(self._environ)
        return {**self._script(), **self._host}

    def code(self) -> dict[str, str]:
        """Return a digest of each part of the code that new workers would run, by its name for people."""
        script = self._script().get(SCRIPT, "")
        return {f"the script {self._options.training_script}": script, "the installation of rendezvousd": _installed()}

    def _script(self) -> dict[str, str]:
        name = self._options.training_script
        files = [shutil.which(name, path=self._environ.get("PATH")) or name] if self._options.no_python else [name]
        if self._options.module:
            stems = [os.path.join(folder, *name.split(".")) for folder in ("", *self._folders)]
            files = [stem + end for stem in stems for end in ("/__main__.py", ".py")]
        for path in filter(os.path.isfile, files):  # a pipe can be read only once
            with suppress(OSError), open(path, "rb") as file:
                return {SCRIPT: f"{_text(os.path.basename(name))}@{_digest(file.read(SCRIPT_BYTES), 8)}"}
        return {}


def _installed() -> str:
    """Return a digest of the sizes and times of our own source files. Empty: they cannot be read."""
    try:
        stamps = sorted(stamp for package in (rdzv, rendezvousd.common) for stamp in _stamps(package.__path__[0]))
    except OSError:
        log_swallowed()
        return ""
    return _digest(repr(stamps).encode(), 16) if stamps else ""


def _stamps(folder: str) -> Iterator[tuple[str, int, int]]:
    """This runs in each restart, and pathlib would take nearly twice as long."""
    for entry in list(os.scandir(folder)):
        if entry.name.endswith(".py"):
            yield entry.name, entry.stat().st_size, entry.stat().st_mtime_ns
        elif entry.name != "__pycache__" and entry.is_dir(follow_symlinks=False):
            yield from _stamps(entry.path)


def packages(folders: Iterable[str]) -> dict[str, str]:
    """Return the versions of NCCL and the training packages, as an import from these folders would find them."""
    found: dict[str, str] = {}
    for folder in folders:
        with suppress(OSError):
            for it in filter(None, map(_INSTALLED.fullmatch, sorted(os.listdir(folder)))):
                name = "nccl" if it[1].startswith("nvidia_nccl") else it[1].lower()
                if name in PACKAGES or name == "nccl":
                    found.setdefault(name, _text(it[2]))
    if "torch" in found and "nccl" not in found:
        libraries = (f"{folder}/libnccl.so.2.*" for folder in (f"{sys.prefix}/lib", "/usr/lib/*", "/usr/lib64"))
        if paths := [path for pattern in libraries for path in sorted(glob.glob(pattern))]:
            found["nccl"] = _text(paths[0].rpartition(".so.")[2])
    return found


def variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the variables of NCCL and gloo that must agree. A value that could be a secret is replaced by a digest,
    which is too short to confirm a guess."""
    found = {}
    for name, value in sorted(environ.items()):
        if name.startswith(("NCCL_", "GLOO_")) and not _OF_HOST.search(name):
            has_words = _HAS_WORDS.fullmatch(name) and re.fullmatch(r"[\w^,;:+ -]*", value)
            is_plain = not _SECRET.search(name) and (has_words or _NUMBER.fullmatch(value))
            found[_text(name)] = (_text(value) or '""') if is_plain else f"hidden@{_digest(os.fsencode(value), 3)}"
    return dict(list(found.items())[:VARIABLES_MAX])


def _python(environ: Mapping[str, str]) -> tuple[str, list[str]]:
    """Return the version of the workers' Python, and the folders that it imports from."""
    python = workers_python(environ)
    if python == sys.executable:
        return sys.version.split()[0], [it for it in sys.path if it]
    with suppress(OSError, ValueError, subprocess.SubprocessError):
        done = subprocess.run(
            [python, "-c", _ASK], env=dict(environ), input=b"", capture_output=True, timeout=QUERY_S, check=True
        )
        version, *folders = os.fsdecode(done.stdout).splitlines()
        return _text(version), folders
    return "", []


def _devices(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the driver's version and the number of GPUs. The driver is not loaded, which would take seconds."""
    driver = ""
    for path in DRIVERS:
        with suppress(OSError), open(path, errors="replace") as file:
            driver = driver or next(iter(re.findall(r"\b\d+\.\d+[\d.]*", file.readline())), "")
    count = len(glob.glob(f"{DEV}/nvidia[0-9]*") or (glob.glob(f"{DEV}/kfd") and glob.glob(f"{DEV}/dri/renderD*")))
    if count and (visible := environ.get("CUDA_VISIBLE_DEVICES")) is not None:
        count = min(count, sum(bool(it.strip()) and not it.startswith("-") for it in visible.split(",")))
    return {"driver": driver, GPUS: str(count)}


def _digest(data: bytes, length: int) -> str:
    return hashlib.sha256(data).hexdigest()[:length]


def _text(text: str) -> str:
    return text[:64].encode(errors="replace").decode()
