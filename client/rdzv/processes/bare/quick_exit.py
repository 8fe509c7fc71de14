"""End a forked worker quickly if the next round waits for it.

At its exit Python searches all objects for garbage several times, and takes all modules apart. With a large framework
this takes longer than the rest of a restart. A script that handles SIGTERM, as Lightning does, pays for it in each one.

So a worker that has an uncaught exception, or is being stopped, skips this. Its handlers, threads and exit functions
end as usual. Then the destructors run that can save data: those of the user's classes, and of objects with `close`.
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

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from rdzv.processes.bare.preload.hooks import is_standard
    from rdzv.processes.bare.preload.import_log import LogWriter
    from rdzv.processes.bare.preload.installed import is_installed_file
    from rdzv.processes.bare.preload.recorder import namespace
    from rdzv.processes.bare.preload.tested import is_listed
else:  # run by path: sys.path[0] is this directory
    from preload.hooks import is_standard
    from preload.installed import is_installed_file
    from preload.recorder import namespace
    from preload.tested import is_listed

_BUFFERS = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)
# They hold nothing to save, and the kernel closes their descriptors.
_SKIPPED = (*_BUFFERS, io.BufferedReader, io.FileIO, io.StringIO, io.BytesIO)


class Exit:
    """Create it before the first import, so that its exit function is the last."""

    def __init__(self) -> None:
        self._pid = 0
        self._log: LogWriter | None = None
        atexit.register(self._at_exit)

    def watch(self, log: LogWriter) -> None:
        """This process is a worker."""
        self._pid, self._log = os.getpid(), log

    def _at_exit(self) -> None:
        error = getattr(sys, "last_value", None)
        if self._log is None or os.getpid() != self._pid or not (self._log.is_being_stopped or error is not None):
            gc.unfreeze()  # otherwise the zygote's objects are not destroyed, and unclosed files would lose data
            return
        if error is not None:
            self._log.ends_by(error)
        gc.disable()
        objects = gc.get_objects()  # without those of the zygote
        _save(objects)
        modules = {name: sys.modules.pop(name) for name in list(sys.modules) if not is_standard(name)}
        ctypes.pythonapi.Py_IncRef(ctypes.py_object((objects, modules)))
        gc.freeze()
        _silence_c()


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
