"""The private cache folder of a launcher, and the properties of its host that compiled code depends on."""

from __future__ import annotations

import hashlib
import os
import platform
import re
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
# The flags of instructions that a compiler uses by itself, on x86 and on Arm. An update of the kernel or of the
# microcode adds others.
_INSTRUCTIONS = re.compile(
    r"s?sse.*|pni|avx.*|amx.*|apx.*|fma4?|f16c|bmi[12]|abm|adx|popcnt|movbe|cx16|3dnowprefetch|xop|tbm|v?aes|v?pclmul.*"
    r"|gfni|sha.*|sm[34]|asimd.*|sve.*|sme(?:2.*|[a-z]+\d.*)?|fp|fphp|fcma|frint|jscvt|bf16|i8mm|atomics|i?lrcpc.*|crc32"
    r"|pmull|flagm.*|cssc|mops"
)
HOOKS = (
    "torch._inductor.codecache:_precompile_header=rdzv.compat.precompiled_header:unless_cached",
    "torch._inductor.runtime.triton_heuristics:CachingAutotuner.recheck_autotune_cache"
    "=rdzv.compat.tuned_kernels:recheck_here",
)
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
        return HOOKS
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


def kinds_of_host(environ: Mapping[str, str]) -> list[str]:
    """Return a digest of the CPU model, libc, the C++ compiler, and the workers' Python and torch. Blocks.

    The keys of torch's C++ kernels leave these out, and the kernels use -march=native. A second digest has all flags of
    the CPU, because stored archives may be under that. Raises OSError.
    """
    with open(CPU_INFO) as lines:
        cpu = sorted({line for line in lines if line.partition(":")[0].strip() in _CPU_FIELDS})
    if not (torch := _output(environ, workers_python(environ), "-c", _VERSIONS)):
        raise OSError(f"{workers_python(environ)} does not report its version of torch")
    compiler = _output(environ, environ.get("CXX", "g++"), "--version").partition(b"\n")[0]
    of_cpus = (sorted(set(map(_without_other_flags, cpu))), cpu)
    kinds = (repr((platform.machine(), lines, platform.libc_ver(), compiler, torch)) for lines in of_cpus)
    return [hashlib.sha256(kind.encode()).hexdigest()[:16] for kind in kinds]


def _without_other_flags(line: str) -> str:
    name, _, flags = line.partition(":")
    has_flags = name.strip() in ("flags", "Features")
    return " ".join(filter(_INSTRUCTIONS.fullmatch, flags.split())) if has_flags else line


def _output(environ: Mapping[str, str], *argv: str) -> bytes:
    with suppress(OSError, subprocess.SubprocessError):
        quiet = subprocess.DEVNULL
        return subprocess.check_output(argv, env=dict(environ), stdin=quiet, stderr=quiet, timeout=QUERY_S)
    return b""
