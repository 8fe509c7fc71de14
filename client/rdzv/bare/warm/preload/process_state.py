"""Read the state of this process that a fork would share, lose, or get too early."""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import sys
import time
import warnings

from ... import proc_tree
from .recorder import namespace

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

USES_CUDA = "initialises CUDA, which forked workers could not use then"
_LIBC_SIGNALS = 0b11 << 31  # 32 and 33, which the first thread sets up
_MT19937_BYTES = 625 * 4  # its key and its position
_SIGNALS = sorted(signal.valid_signals())

# What an import may change, for people → the module, and how to read it there.
_SETTINGS: dict[str, tuple[str, Callable[[Any], object]]] = {
    "the working directory": ("os", lambda it: it.readlink("/proc/self/cwd")),
    "the priority": ("os", lambda it: it.nice(0)),
    "the recursion limit": ("sys", lambda it: it.getrecursionlimit()),
    "the trace function": ("sys", lambda it: (it.gettrace(), it.getprofile())),
    "the garbage collector": ("gc", lambda it: (it.isenabled(), it.get_threshold())),
    "a timer": ("signal", lambda it: [any(it.getitimer(which)) for which in range(3)]),
    "the locale": ("_locale", lambda it: it.setlocale(it.LC_ALL)),
    "the timeout of sockets": ("socket", lambda it: it.getdefaulttimeout()),
    "a resource limit": ("resource", lambda it: [it.getrlimit(which) for which in range(10)]),
    "the level of all loggers": ("logging", lambda it: it.root.manager.disable),
    "the start method of multiprocessing": ("multiprocessing", lambda it: it.get_start_method(allow_none=True)),
    "a setting of numpy": ("numpy", lambda it: (it.geterr(), it.get_printoptions())),
    "the default type of torch": ("torch", lambda it: it.get_default_dtype()),
    "a mode of torch": ("torch", lambda it: (it.is_grad_enabled(), it.are_deterministic_algorithms_enabled())),
    "the precision of torch": ("torch", lambda it: it.get_float32_matmul_precision()),
    "a setting of cuDNN": ("torch.backends.cudnn", lambda it: (it.benchmark, it.deterministic, it.allow_tf32)),
}


def threads() -> int:
    return len(os.listdir("/proc/self/task"))


def starts_threads(count: int) -> str:
    return f"starts {count} thread(s), which forked workers would lack"


def has_started_threads(count: int) -> str:
    """Return the same for the newest threads of this process, with their names."""
    names = []
    for task in os.listdir("/proc/self/task")[-count:]:
        with contextlib.suppress(OSError), open(f"/proc/self/task/{task}/comm", errors="replace") as file:
            names.append(f"`{file.read().strip()}`")
    return f"{starts_threads(count)}: {', '.join(dict.fromkeys(names))}"


def fork() -> int:
    with warnings.catch_warnings():
        # Python 3.12 and newer warn about threads; these are OpenBLAS's.
        warnings.simplefilter("ignore", DeprecationWarning)
        return os.fork()


def fork_problem(known_threads: int = 1) -> str:
    """Return what an import has done that prevents a fork; empty: nothing."""
    pid = fork()  # OpenBLAS ends its threads before a fork, and restarts them when needed
    if pid == 0:
        torch = sys.modules.get("torch")
        devices = [getattr(torch, kind, None) for kind in ("cuda", "xpu")]
        os._exit(any(getattr(device, "_is_in_bad_fork", bool)() for device in devices))
    if os.waitpid(pid, 0)[1] or has_cuda():
        return USES_CUDA
    more = _lasting_threads(known_threads) - known_threads
    return has_started_threads(more) if more > 0 else ""


def _lasting_threads(expected: int) -> int:
    """Return the number of threads. The kernel lists one for a moment after it was joined."""
    for _ in range(20):
        if threads() <= expected:
            break
        time.sleep(0.005)
    return threads()


def has_cuda() -> bool:
    """Return whether cuInit was called, also without torch. Before it, all other calls of the driver fail."""
    try:
        driver = ctypes.CDLL("libcuda.so.1", os.RTLD_NOLOAD)
        return bool(driver.cuDeviceGetCount(ctypes.byref(ctypes.c_int())) == 0)
    except (OSError, AttributeError):
        return False


def lacks_cuda_driver() -> bool:
    """Return whether torch is built for CUDA, and not for ROCm, on a machine without NVIDIA's driver."""
    if not sys.modules["torch"].version.cuda:
        return False
    try:
        ctypes.CDLL("libcuda.so.1")
    except OSError:
        return True
    return False


def descriptors() -> set[str]:
    return set(os.listdir("/proc/self/fd"))


def open_files() -> dict[str, str]:
    """Return what each descriptor refers to. NVML's devices are left out: torch itself uses NVML before a fork."""
    found = {}
    for fd in descriptors():
        with contextlib.suppress(OSError):
            found[fd] = os.readlink(f"/proc/self/fd/{fd}")
    return {fd: path for fd, path in found.items() if not path.startswith("/dev/nvidia")}


def release_nvml() -> None:
    """Shut NVML down, because a GPU cannot be reset while a process uses it. torch initialises it for each query, and
    never shuts it down. It stays if a module has initialised it through pynvml, because that module relies on it."""
    if getattr(sys.modules.get("pynvml"), "_nvmlLib_refcount", 0):
        return
    with contextlib.suppress(OSError, AttributeError):  # it is not loaded
        nvml = ctypes.CDLL("libnvidia-ml.so.1", os.RTLD_NOLOAD)
        for _ in range(10_000):  # it counts its initialisations, and returns an error when none is left
            if nvml.nvmlShutdown():
                return


def has_child() -> bool:
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return False
    return True


def streams() -> list[object]:
    """Return a value that changes if a standard stream or one of its methods is replaced."""
    both = (sys.stdin, sys.stdout, sys.stderr)
    return [(id(it), getattr(it, "encoding", ""), [*map(id, getattr(it, "__dict__", {}).values())]) for it in both]


def random_states() -> dict[str, object]:
    """Return the state of each global generator that exists."""
    found: dict[str, object] = {"random": sys.modules["random"].getstate()}
    if "get_state" in (numpy_random := namespace(sys.modules.get("numpy.random"))):
        found["numpy.random"] = _numpy_state(numpy_random)
    if generator := namespace(sys.modules.get("torch")).get("default_generator"):
        state = generator.get_state()
        found["torch"] = ctypes.string_at(state.data_ptr(), 64)  # the seed and the position
    return found


def _numpy_state(numpy_random: dict[str, Any]) -> object:
    """Return the state of numpy's global generator. Calls of `get_state` would add a tenth to the time of imports."""
    generator: Any = numpy_random["get_bit_generator"]() if "get_bit_generator" in numpy_random else None  # numpy 1.24
    if type(generator).__name__ == "MT19937":
        return ctypes.string_at(generator.ctypes.state_address, _MT19937_BYTES)
    _, key, position, *_ = numpy_random["get_state"]()
    return key.tobytes(), position


def settings() -> dict[str, object]:
    """Return the settings of the whole process, by what a change of them is called. It takes 0.2 ms."""
    status = proc_tree.read_fields("/proc/self/status")
    masks = [int(status.get(name, "0"), 16) & ~_LIBC_SIGNALS for name in ("SigCgt", "SigIgn")]
    found: dict[str, object] = {
        "sets a signal handler": (masks, [*map(sys.modules["_signal"].getsignal, _SIGNALS)]),
        "changes the umask": status.get("Umask"),
        "changes the CPU affinity": status.get("Cpus_allowed"),
        "redirects a standard stream": [os.fstat(fd).st_ino for fd in range(3)],
    }
    for what, (module, read) in _SETTINGS.items():
        with contextlib.suppress(KeyError, AttributeError, RuntimeError):  # it is not imported, or not completely
            found[f"changes {what}"] = read(sys.modules[module])
    return found
