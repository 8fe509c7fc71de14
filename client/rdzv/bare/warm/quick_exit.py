"""End a forked worker quickly if the next round waits for it.

At its exit Python searches all objects for garbage several times, and takes all modules apart. With a large framework
this takes longer than the rest of a restart. A script that handles SIGTERM, as Lightning does, pays for it in each one.

So a worker that has an uncaught exception, or is being stopped, skips this. Its handlers, threads and exit functions
end as usual. Then the destructors run that can save data: those of the user's classes, and of objects with `close`.

The destructors of torch's C++ libraries take as long again. They are skipped unless the worker has an extension that
may save data at the exit of the process.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import gc
import io
import os
import sys
from itertools import compress

from .. import gloo_threads
from .preload.hooks import is_standard
from .preload.installed import is_installed_file
from .preload.recorder import namespace
from .preload.tested import is_listed

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from collections.abc import Container

    from .preload.import_log import ImportLogWriter

_BUFFERS = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)
# They hold nothing to save, and the kernel closes their descriptors.
_SKIPPED = (*_BUFFERS, io.BufferedReader, io.FileIO, io.StringIO, io.BytesIO)

_SAVES_IN_C = ("h5py", "tables", "netCDF4")  # HDF5 closes its files then


class QuickExit:
    """Create it before the first import, so that its exit function is the last."""

    def __init__(self) -> None:
        self._pid = 0
        self._log: ImportLogWriter | None = None
        self._preloaded: Container[str] = ()
        self._code: int | None = None  # for an exit without C's exit functions
        self._is_last = atexit._ncallbacks() == 0  # sitecustomize may have one
        atexit.register(self._at_exit)

    def watch(self, log: ImportLogWriter, preloaded: Container[str]) -> None:
        """This process is a worker."""
        self._pid, self._log, self._preloaded = os.getpid(), log, preloaded

    def script_ends(self, error: BaseException | None) -> None:
        """Decide how the worker exits. `error`: the exception that has left the script, or its `sys.excepthook`."""
        if self._log is None or os.getpid() != self._pid:
            return
        has_failed = error is not None and not isinstance(error, SystemExit)
        if error is not None and has_failed:
            self._log.ends_by(error)
        is_quick = has_failed or self._is_stopped() or self._code is not None
        # After a KeyboardInterrupt, Python ends by the signal.
        if is_quick and self._is_last and not isinstance(error, KeyboardInterrupt) and not self._may_save_in_c():
            code = error.code if isinstance(error, SystemExit) else int(has_failed)
            self._code = code & 0xFF if isinstance(code, int) else int(code is not None)
            _keep_operators()

    def _is_stopped(self) -> bool:
        """Return whether the launcher stops this worker, by a signal or by an agreed stop."""
        if self._log is None:
            return False
        has_agreed = namespace(sys.modules.get("rdzv.api.stopping")).get("has_stopped")
        return self._log.is_being_stopped or (has_agreed is not None and bool(has_agreed()))

    def _may_save_in_c(self) -> bool:
        own = (name for name in list(sys.modules) if name not in self._preloaded and not is_listed(name, ()))
        is_extension = (str(namespace(sys.modules.get(name)).get("__file__")).endswith(".so") for name in own)
        return any(name in sys.modules for name in _SAVES_IN_C) or any(is_extension)

    def _at_exit(self) -> None:
        try:
            if self._code is None:
                gloo_threads.wait_until_idle()
        finally:  # a signal's handler may raise during the wait
            self._tear_down()

    def _tear_down(self) -> None:
        if os.getpid() != self._pid or not (self._is_stopped() or hasattr(sys, "last_value")):
            gc.unfreeze()  # otherwise the zygote's objects are not destroyed, and unclosed files would lose data
            return
        gc.disable()
        objects = gc.get_objects()  # without those of the zygote
        _save(objects)
        if self._code is not None:
            for stream in (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__):
                with contextlib.suppress(Exception):  # it may be None, closed, or the script's own object
                    stream.flush()  # type: ignore[union-attr]
            ctypes.CDLL(None).fflush(None)
            os._exit(self._code)
        modules = {name: sys.modules.pop(name) for name in list(sys.modules) if not is_standard(name)}
        ctypes.pythonapi.Py_IncRef(ctypes.py_object((objects, modules)))
        gc.freeze()
        _silence_c()


def _keep_operators() -> None:
    """Do not unregister the operators of torch.library at the exit, which takes 0.05 s."""
    if (weakref := sys.modules.get("weakref")) is not None:
        for info in list(weakref.finalize._registry.values()):
            if getattr(info.func, "__module__", "") == "torch.library":
                info.atexit = False


def _silence_c() -> None:
    """Discard what C code prints from now on. nanobind, which Triton uses, would list the modules as leaks."""
    libc = ctypes.CDLL(None)
    libc.fopen.restype = ctypes.c_void_p
    libc.fflush(None)
    if hasattr(libc, "gnu_get_libc_version") and (null := libc.fopen(b"/dev/null", b"w")):  # musl's is constant
        ctypes.c_void_p.in_dll(libc, "stderr").value = null


def _save(objects: list[object]) -> None:
    kinds = list(map(type, objects))
    wanted = {key for key, kind in dict(zip(map(id, kinds), kinds, strict=True)).items() if _has(kind, "__del__")}
    found = list(compress(objects, map(wanted.__contains__, map(id, kinds))))
    closable = [it for it in found if _has(type(it), "close") and type(it) not in _SKIPPED]
    # Each group may write to the ones after it.
    for group in (
        [it for it in found if _is_users(type(it))],
        [it for it in closable if not isinstance(it, io.IOBase)],
        closable,
    ):
        for it in group:
            ctypes.pythonapi.PyObject_CallFinalizer(ctypes.py_object(it))  # it runs once for each object
        for kind in _BUFFERS:
            for file in (it for it in found if isinstance(it, kind)):
                with contextlib.suppress(OSError, ValueError):
                    if file.writable():
                        file.flush()


def _has(kind: type, name: str) -> bool:
    return any(name in vars(base) for base in kind.__mro__)


def _is_users(kind: type) -> bool:
    file = namespace(sys.modules.get(kind.__module__)).get("__file__")
    if kind.__module__ == "__main__" or not isinstance(file, str):
        return kind.__module__ == "__main__"
    return not is_listed(kind.__module__, ()) or not is_installed_file(file)
