"""The private cache folder of a launcher, and the properties of its host that compiled code depends on."""

from __future__ import annotations

import hashlib
import os
import platform
import subprocess
from collections.abc import Mapping

from rdzv.compat.swallowed import suppress
from rdzv.node.cli.options import Options
from rdzv.node.processes.interpreter import QUERY_S, is_python, is_recent, workers_python
from rdzv.node.processes.scratch import Scratch, location
from rendezvousd.common.folder_tree import SHARED, file_system

INDUCTOR, TRITON = "TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR"
CPU_INFO = "/proc/cpuinfo"
_NETWORK = (*SHARED, "cifs", "smb3")
_CPU_FIELDS = ("vendor_id", "cpu family", "model", "flags", "CPU implementer", "CPU part", "Features", "cpu", "isa")
# An import of torch would take seconds.
_VERSIONS = """
import importlib.util, os, sys
print(sys.version_info[:2], open(os.path.dirname(importlib.util.find_spec("torch").origin) + "/version.py").read())
"""


def private_folder() -> Scratch:
    """Return a new folder on a local disk. Raises OSError."""
    return Scratch("/tmp" if file_system(location()) in _NETWORK else location())


def variables(folder: str, environ: Mapping[str, str]) -> dict[str, str]:
    """Return the variables with which workers compile in this folder. The user's folder for Triton stays."""
    if environ.get(TRITON) or environ.get("TRITON_HOME"):
        return {INDUCTOR: folder}
    return {INDUCTOR: folder, TRITON: os.path.join(folder, "triton")}


def cache_hooks(options: Options, environ: Mapping[str, str]) -> tuple[str, ...]:
    """Return the hooks that the option adds to a worker; see rdzv.bare.hooks."""
    if (
        options.compile_cache
        and options.is_source
        and not options.service
        and is_python(environ)
        and is_recent(environ)
    ):
        return ("torch._inductor.codecache:_precompile_header=rdzv.compat.precompiled_header:unless_cached",)
    return ()


def network_warning(environ: Mapping[str, str]) -> str:
    """Return a line if the user has set a cache folder on a network file system. Blocks."""
    for name in (INDUCTOR, TRITON):
        if environ.get(name) and (kind := file_system(environ[name])) in _NETWORK:
            return (
                f"{name}={environ[name]} is on {kind}, where ranks that compile together can crash; "
                "unset it, and give that folder to --compile-cache"
            )
    return ""


def kind_of_host(environ: Mapping[str, str]) -> str:
    """Return a digest of the CPU model, libc, the C++ compiler, and the workers' Python and torch. Blocks.

    The keys of torch's C++ kernels leave these out, and the kernels use -march=native. Raises OSError.
    """
    with open(CPU_INFO) as lines:
        cpu = sorted({line for line in lines if line.partition(":")[0].strip() in _CPU_FIELDS})
    if not (torch := _output(environ, workers_python(environ), "-c", _VERSIONS)):
        raise OSError(f"{workers_python(environ)} does not report its version of torch")
    compiler = _output(environ, environ.get("CXX", "g++"), "--version").partition(b"\n")[0]
    return hashlib.sha256(repr((platform.machine(), cpu, platform.libc_ver(), compiler, torch)).encode()).hexdigest()[
        :16
    ]


def _output(environ: Mapping[str, str], *argv: str) -> bytes:
    with suppress(OSError, subprocess.SubprocessError):
        quiet = subprocess.DEVNULL
        return subprocess.check_output(argv, env=dict(environ), stdin=quiet, stderr=quiet, timeout=QUERY_S)
    return b""
