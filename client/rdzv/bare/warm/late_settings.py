"""Apply settings that a script makes before it imports a preloaded module.

Modules read variables during their import (preload/environment.py), and libraries when they are loaded. If the script
has changed such a variable since, its effect is applied here. If this is not possible, workers must start as new
processes. The zygote knows this from the script's source, or from its first round (`too_late`). If it does not, the
worker ends, and its round begins again.
"""

from __future__ import annotations

import mmap
import os
import signal
import sys
import types

from .preload.environment import raw_environment
from .preload.journal import ONLY_ONCE

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence
    from types import ModuleType

    from .preload.environment import ImportEnvironment
    from .preload.import_log import ImportLogWriter

_TORCH_THREADS = ("MKL_NUM_THREADS", "OMP_NUM_THREADS")
_OPENBLAS_THREADS = ("OPENBLAS_NUM_THREADS", "GOTO_NUM_THREADS", "OMP_NUM_THREADS")
_THREADS = frozenset((*_TORCH_THREADS, *_OPENBLAS_THREADS))
_KNOBS = frozenset(("TRITON_DEBUG", "TRITON_INSTRUMENTATION_MODE"))  # Triton can read these again
_OPENBLAS_SETTERS = tuple(
    f"{prefix}openblas_set_num_threads{suffix}" for prefix in ("", "scipy_") for suffix in ("", "64_")
)
# Variables that the libraries of these packages read when they are loaded, found by tracing getenv, without those that
# have no effect on Linux.
_BY_LIBRARIES = {
    "numpy": """
        NPY_DISABLE_CPU_FEATURES NPY_ENABLE_CPU_FEATURES NUMPY_WARN_IF_NO_MEM_POLICY OPENBLAS_BLOCK_FACTOR
        OPENBLAS_CORETYPE OPENBLAS_DEFAULT_NUM_THREADS OPENBLAS_L2_SIZE OPENBLAS_THREAD_TIMEOUT OPENBLAS_VERBOSE""",
    "torch": """
        CUBLAS_LOGDEST_DBG CUBLAS_LOGINFO_DBG DNNL_DEFAULT_FPMATH_MODE GOMP_CPU_AFFINITY GOMP_DEBUG GOMP_SPINCOUNT
        GOMP_STACKSIZE KINETO_USE_DAEMON MKLDNN_CPU_ISA_HINTS MKLDNN_DEFAULT_FPMATH_MODE MKLDNN_JIT_PROFILE
        MKLDNN_MAX_CPU_ISA MKLDNN_PRIMITIVE_CACHE_CAPACITY MKLDNN_VERBOSE MKLDNN_VERBOSE_TIMESTAMP MKL_DISABLE_FAST_MM
        MKL_DOMAIN_NUM_THREADS MKL_DYNAMIC MKL_FAST_MEMORY_LIMIT MKL_NUM_STRIPES OMP_AFFINITY_FORMAT OMP_CANCELLATION
        OMP_DISPLAY_AFFINITY OMP_DISPLAY_ENV OMP_DYNAMIC OMP_MAX_ACTIVE_LEVELS OMP_NESTED OMP_PLACES OMP_PROC_BIND
        OMP_SCHEDULE OMP_STACKSIZE OMP_THREAD_LIMIT OMP_WAIT_POLICY ONEDNN_DEFAULT_FPMATH_MODE
        PYTORCH_API_USAGE_STDERR TORCH_ALLOW_TF32_CUBLAS_OVERRIDE TORCH_BLAS_PREFER_CUBLASLT
        TORCH_BLAS_PREFER_HIPBLASLT TORCH_CPP_LOG_LEVEL TORCH_CUSTOM_TERMINATE TORCH_DISTRIBUTED_DEBUG
        TORCH_LINALG_PREFER_CUSOLVER TORCH_LINALG_PREFER_HIPSOLVER TORCH_ROCM_FA_PREFER_CK TORCH_SHOW_CPP_STACKTRACES
        TORCH_VITAL
        CUBLASLT_DISABLE_CPU_INSTRUCTIONS_MASK NVRTC_DISABLE_CONCURRENT_NVVM NVRTC_DISABLE_PCH NVRTC_PCH_HEAP_SIZE
        TORCH_SYMMMEM MKL_CBWR MKL_ENABLE_INSTRUCTIONS""",
    # torch._dynamo imports it. It reads its settings with C's getenv.
    "triton": """
        PTXAS_OPTIONS TRITON_DEBUG TRITON_ENABLE_PYTHON_STACKTRACE TRITON_INSTRUMENTATION_MODE TRITON_INTERPRET
        TRITON_PLUGIN_PATHS""",
}


class Notes:
    """Notes from workers to the zygote, in memory that the zygote shares with all processes that it forks."""

    _SIZE = 1 << 20  # only written pages use memory

    def __init__(self) -> None:
        self._memory = mmap.mmap(-1, self._SIZE)

    def add(self, names: Iterable[str]) -> None:
        """Record that a script sets these variables."""
        for name in names:
            self._memory[self._place(name)] = 1

    def __contains__(self, name: str) -> bool:
        return self._memory[self._place(name)] != 0

    def is_too_late(self, module: str, variable: str) -> bool | None:
        """Return whether the script sets a variable that a module has read for good. None: it can read it again."""
        if module.partition(".")[0] not in ONLY_ONCE or module not in sys.modules:
            return False
        return variable in self if is_final(module, sys.modules[module]) else None

    def _place(self, name: str) -> int:
        return hash(name) % self._SIZE  # all these processes have the same hash seed


class Late:
    """Applies late settings in a worker, when its script gets preloaded modules."""

    def __init__(self, environment: ImportEnvironment, notes: Notes, log: ImportLogWriter | None) -> None:
        """Create this before the script starts, because it copies the environment."""
        self._environment = environment
        self._notes = notes
        self._log = log
        self._given = dict(raw_environment())
        self._cpus = os.sched_getaffinity(0)
        self._pid = os.getpid()

    def returned(self, modules: Mapping[str, ModuleType], with_variables: Sequence[str]) -> None:
        """Apply the script's settings to these modules, which it gets now."""
        set_by_script = {os.fsdecode(name) for name, _ in raw_environment().items() ^ self._given.items()}
        self._notes.add(set_by_script)
        effects: set[str] = set()
        for name in with_variables:
            outdated = self._environment.outdated(name)
            if outdated and name in _REFRESH:
                _REFRESH[name](modules[name])
            elif outdated and _is_config(modules[name]):
                _run_again(modules[name])
            else:
                self._environment.repeat_changes(name)
                effects.update(set_by_script.intersection(outdated))
        for name in modules.keys() & _BY_LIBRARIES.keys() if set_by_script else ():
            effects.update(set_by_script.intersection(_BY_LIBRARIES[name].split()))
        if effects & _KNOBS and (refresh := getattr(modules.get("triton.knobs"), "refresh_knobs", None)):
            refresh()
            effects -= _KNOBS
        torch = modules.get("torch")
        if torch is not None:
            for effect in dict.fromkeys(_EFFECTS[name] for name in sorted(effects) if name in _EFFECTS):
                effect(torch)
            effects.difference_update(_EFFECTS)
        self._apply_threads(modules)
        if torch is not None:
            effects.update(_read_by_loaded_libraries({name: os.environ.get(name, "") for name in set_by_script}))
        effects.difference_update(_THREADS)
        if effects:
            names = ", ".join(sorted(effects))
            self._give_up(f"the script sets {names} too late", f"set {names} in the environment of rdzvrun")

    def outdated(self, reasons: Mapping[str, str], *, is_fatal: bool) -> None:
        """Report learned modules that do not fit. If they cannot be imported again, another worker must do it."""
        if self._log is not None:
            self._log.outdated({**reasons, "": ""} if is_fatal else reasons)
        if is_fatal:
            name, reason = min(reasons.items())
            os.write(2, f"rdzvrun: this worker cannot use the preloaded {name}: it {reason}\n".encode(errors="replace"))
            os._exit(1)

    def other_copy(self, package: str) -> None:
        self._give_up(f"the script has its own {package}", "start rdzvrun with its folder in PYTHONPATH")

    def _give_up(self, text: str, remedy: str) -> None:
        """End the worker, because it would compute other numbers than a new process. One worker of a node says so."""
        if self._log is not None:
            self._log.is_late()
        if text not in self._notes:
            self._notes.add([text])
            line = f"rdzvrun: {text}, because modules are imported in advance; to avoid this, {remedy}\n"
            os.write(2, line.encode(errors="replace"))
        if os.getpid() != self._pid:  # a child of the worker, whose end the script may not notice
            os.kill(self._pid, signal.SIGKILL)
        os._exit(1)

    def _apply_threads(self, modules: Mapping[str, ModuleType]) -> None:
        """Set the numbers of threads from the environment and the CPUs that this process may use now."""
        cpus = os.sched_getaffinity(0)
        moved = cpus != self._cpus

        def is_set(names: Iterable[str]) -> bool:
            return moved or any(map(self._environment.is_set_since, names))

        if "numpy" in modules and is_set(_OPENBLAS_THREADS):
            _set_openblas_threads(min(_threads_by(_OPENBLAS_THREADS) or len(cpus), len(cpus)))
        if "torch" in modules and is_set(_TORCH_THREADS):
            torch = modules["torch"]
            with_mkl = torch.backends.mkl.is_available()
            if with_mkl:  # MKL has its own variable, and uses at most one thread per core
                asked = _threads_by(_TORCH_THREADS)
                count = min(asked, _cores(range(os.cpu_count() or 1))) if asked else _cores(cpus)
            else:
                count = _threads_by(_TORCH_THREADS[1:]) or len(cpus)
            torch.set_num_threads(count)


def read_for_good(environment: ImportEnvironment, modules: Iterable[str]) -> set[str]:
    """Return the variables that these imported modules have read, and cannot read again."""
    return {it for name in modules if is_final(name, sys.modules[name]) for it in environment.reads(name)}


def too_late(variables: Mapping[str, str], by_modules: set[str]) -> list[str]:
    """Return those of these variables whose new value would have no effect on imported modules. They are given with
    their values; empty: unknown. `by_modules`: of `read_for_good`. Variables of libraries count in any case."""
    read = {name for names in _BY_LIBRARIES.values() for name in names.split()} | by_modules
    found = read.intersection(variables) | _read_by_loaded_libraries(variables)
    return sorted(found.difference(_EFFECTS, _THREADS, _KNOBS))


def _read_by_loaded_libraries(variables: Mapping[str, str]) -> set[str]:
    """Return those of these variables that only some builds of torch read when they are loaded."""
    found = {name for name, value in variables.items() if name.endswith("_ALLOC_CONF") and "backend" in value}
    others = {name for name in variables if name.startswith(("KMP_", "MKL_THREADING", "MKL_INTERFACE"))}
    others.discard("KMP_DUPLICATE_LIB_OK")  # tested: it works
    if others:
        with open("/proc/self/maps") as file:
            maps = file.read()
        found |= {name for name in others if ("libiomp5" if name.startswith("KMP_") else "libmkl_rt") in maps}
    return found


# ---------------------------------------------------------------------------------------------------- effects


def is_final(name: str, module: ModuleType) -> bool:
    """Return whether this module can neither be imported again nor read its variables again."""
    return name.partition(".")[0] in ONLY_ONCE and not (name in _REFRESH or _is_config(module))


def _is_config(module: ModuleType) -> bool:
    """Return whether this module holds settings of torch, which other modules read as its attributes."""
    return type(module).__name__ == "ConfigModuleInstance"


def _run_again(module: ModuleType) -> None:
    """Run a settings module again, in place."""
    types.ModuleType.__setattr__(module, "__class__", types.ModuleType)
    for name in [name for name in vars(module) if not (name.startswith("__") and name.endswith("__"))]:
        del vars(module)[name]
    assert module.__spec__ is not None
    assert module.__spec__.loader is not None
    module.__spec__.loader.exec_module(module)


def _open_cache(package: ModuleType) -> None:
    vars(package)["DynamoCache"] = package.DiskDynamoCache(os.path.join(package.cache_dir(), "dynamo"))


def _set_tf32(torch: ModuleType) -> None:
    torch.backends.cuda.matmul.allow_tf32 = os.environ.get("TORCH_ALLOW_TF32_CUBLAS_OVERRIDE") == "1"


def _set_debug_level(torch: ModuleType) -> None:
    if torch.distributed.is_available():
        torch.distributed.set_debug_level_from_env()


def _set_logs(torch: ModuleType) -> None:
    torch._logging._init_logs()


_REFRESH: dict[str, Callable[[ModuleType], None]] = {"torch._dynamo.package": _open_cache}
_EFFECTS: dict[str, Callable[[ModuleType], None]] = {
    "TORCH_ALLOW_TF32_CUBLAS_OVERRIDE": _set_tf32,
    "TORCH_DISTRIBUTED_DEBUG": _set_debug_level,
    "TORCH_DTRACE": _set_logs,
    "TORCH_LOGS": _set_logs,
    "TORCH_LOGS_OUT": _set_logs,
    "TORCH_TRACE": _set_logs,
}


# ---------------------------------------------------------------------------------------------------- threads


def _threads_by(names: Iterable[str]) -> int:
    """Return the number of threads from the first of these variables that is set; 0: none is set."""
    given = (os.environ.get(name, "").partition(",")[0].strip() for name in names)
    return next((int(text) for text in given if text.isdecimal() and int(text)), 0)


def _set_openblas_threads(count: int) -> None:
    import ctypes

    with open("/proc/self/maps") as file:
        paths = {line.rstrip("\n").partition("/")[2] for line in file if "openblas" in line}
    for path in paths:
        library = ctypes.CDLL("/" + path)
        for name in _OPENBLAS_SETTERS:
            if hasattr(library, name):
                getattr(library, name)(count)


def _cores(cpus: Iterable[int]) -> int:
    siblings = set()
    for cpu in cpus:
        try:
            with open(f"/sys/devices/system/cpu/cpu{cpu}/topology/thread_siblings_list") as file:
                siblings.add(file.read())
        except OSError:
            siblings.add(str(cpu))
    return len(siblings)
