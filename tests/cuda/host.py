"""A host with stand-in GPUs: the environment that loads the libraries, and the state that they read."""

from __future__ import annotations

import enum
import fcntl
import hashlib
import importlib.util
import os
import shutil
import subprocess
import tempfile
import zlib
from pathlib import Path

SOURCES = Path(__file__).with_name("libraries")
FLAGS = ("-shared", "-fPIC", "-O1", "-Wall", "-Werror")
NO_COMPILER = "" if shutil.which("cc") else "cc is not installed"


class NvmlError(enum.IntEnum):
    NOT_SUPPORTED = 3
    NO_PERMISSION = 4
    DRIVER_NOT_LOADED = 9
    GPU_IS_LOST = 15
    RESET_REQUIRED = 16
    VERSION_MISMATCH = 18
    UNKNOWN = 999


def _built(name, *command):
    """Return the path of a library, after compiling it if its sources have changed. Parallel tests share it."""
    digest = hashlib.sha256(repr(command).encode())
    for source in sorted(SOURCES.iterdir()):
        digest.update(source.read_bytes())
    folder = Path(tempfile.gettempdir(), f"rdzv-stand-ins-{os.getuid()}", digest.hexdigest()[:16])
    folder.parent.mkdir(mode=0o700, exist_ok=True)
    assert folder.parent.stat().st_uid == os.getuid(), f"{folder.parent} belongs to another user"
    folder.mkdir(exist_ok=True)
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (folder / name).exists():
            subprocess.run([*command, *FLAGS, f"-Wl,-soname,{name}", "-o", folder / "new"], cwd=SOURCES, check=True)
            (folder / "new").rename(folder / name)
    return folder / name


def _runtime_and_nccl():
    """Compile against the headers of NVIDIA's wheels, so that the compiler checks each signature."""
    site = Path(importlib.util.find_spec("torch").origin).parents[1]
    folders = ("nvidia/cu13/include", "nvidia/nccl/include", "triton/backends/nvidia/include")
    headers = [f"-isystem{site / folder}" for folder in folders]
    return _built("libstand-ins.so", "c++", "-std=c++17", "-pthread", *headers, "runtime.cpp", "nccl.cpp")


def many_cpus():
    """Return a library for LD_PRELOAD."""
    return _built("libmany-cpus.so", "cc", "many_cpus.c")


class Host:
    """One host. Hosts with the same `fabric` can form a communicator.

    `cuda`: also stand in for the CUDA runtime and NCCL, below a CUDA build of torch.
    """

    def __init__(self, fabric, name="a", *, gpus=8, cuda=False):
        self.folder = fabric / f"host-{name}"
        self._serial = zlib.crc32(name.encode()) & 0xFFFF
        for gpu in range(gpus):
            (self.folder / f"gpu{gpu}").mkdir(parents=True)
            (self.folder / f"gpu{gpu}" / "xids").touch()
        self.set(gpus=gpus, serial=self._serial)
        libraries = [_built("libnvidia-ml.so.1", "cc", "nvml.c"), _built("libcuda.so.1", "cc", "driver.c")]
        self.env = {
            "STAND_IN_HOST": str(self.folder),
            "STAND_IN_FABRIC": str(fabric),
            "LD_LIBRARY_PATH": ":".join(str(library.parent) for library in libraries),
        }
        if cuda:
            self.env["LD_PRELOAD"] = str(_runtime_and_nccl())

    def set(self, gpu=None, **settings):
        """Change settings of the host, or of one GPU. README.md lists them."""
        folder = self.folder if gpu is None else self.folder / f"gpu{gpu}"
        for name, value in settings.items():
            (folder / "new").write_text(str(int(value)))
            (folder / "new").rename(folder / name)

    def xid(self, gpu, *numbers):
        """Let a GPU report these Xids."""
        with (self.folder / f"gpu{gpu}" / "xids").open("a") as file:
            file.write("".join(f"{number}\n" for number in numbers))

    def uuid(self, gpu):
        return f"GPU-{self._serial:04x}{gpu:04x}-0000-4000-8000-000000000000"
