"""Find out whether the batches of a loader's process depend on its earlier ones, by loading one again without them.

Nothing else tells a cache of decoded samples, which the next round fills again, from a buffer of samples to mix in.
"""

from __future__ import annotations

import ctypes
import hashlib
import mmap
import os
import pickle
import re
import signal
from collections.abc import Callable
from contextlib import suppress
from multiprocessing import Pipe, util
from pathlib import Path
from types import SimpleNamespace

from rdzv.state import tensors
from rdzv.state.objects import reach

PATIENCE_S = 10  # for one batch. A copy lacks the threads of its process, and may wait for them
UNSHARED_BYTES = 1 << 20  # of shared memory with counters or locks. A larger block has samples
_MAP_FIXED = 0x10
_SHARED = re.compile(rb"^(\w+)-(\w+) rw-s .*(?:/dev/shm/|/dev/zero|/pymp-)", re.MULTILINE)
REPEATS = 4  # of a load with another result, which may come from a clock or a generator without a seed


class FreshCopy:
    """A fork of this process as it is now. It runs each `load` in another fork, and so stays as it is."""

    def __init__(self, load: Callable[..., object]) -> None:
        self._pipe, other = Pipe()
        if not (child := os.fork()):
            try:
                _isolate(other.fileno())
                other.send(None)
                while arguments := other.recv():
                    if not (trial := os.fork()):
                        signal.signal(signal.SIGALRM, signal.SIG_DFL)
                        signal.alarm(PATIENCE_S)
                        _isolate(other.fileno())
                        _unshare_memory()
                        other.send(_digest(load(*arguments)))
                        os._exit(0)
                    if os.waitpid(trial, 0)[1]:
                        break
            finally:
                os._exit(1)
        other.close()
        util.Finalize(None, os.kill, (child, signal.SIGKILL), exitpriority=1)
        util.Finalize(None, os.waitpid, (child, 0), exitpriority=0)
        self._pipe.recv()

    def _digest(self, *arguments: object) -> bytes | None:
        """Return the digest of what `load` returns. None: this or an earlier load has failed."""
        with suppress(EOFError, OSError):
            self._pipe.send(arguments)
            return bytes(self._pipe.recv())
        return None

    def differs(self, batch: object, *arguments: object) -> bool:
        """Return whether each load gives the same batch, but not this one. Its process has loaded that already, so the
        fork finds the files of a cache on the disk, and does not write them."""
        with suppress(Exception):  # a batch may have any kind of object
            first = self._digest(*arguments)
            return first not in (None, _digest(batch)) and all(
                self._digest(*arguments) == first for _ in range(REPEATS)
            )
        return False


def _isolate(spared: int) -> None:
    """A fork shares its files' positions and its connections. Give it read-only copies of the files, and no more."""
    for path in list(Path("/proc/self/fd").iterdir()):
        if (number := int(path.name)) != spared and path.exists() and not path.is_dir():
            new = os.open(path, os.O_RDONLY) if path.is_file() else os.open(os.devnull, os.O_RDWR)
            with suppress(OSError):
                os.lseek(new, os.lseek(number, 0, os.SEEK_CUR), os.SEEK_SET)
            os.dup2(new, number)
            os.close(new)


def _unshare_memory() -> None:
    """Give this fork its own copies of shared counters and locks, so that it changes nothing for the training."""
    remap, flags = ctypes.CDLL(None).mmap, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | _MAP_FIXED
    remap.argtypes = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long
    for begin, end in _SHARED.findall(Path("/proc/self/maps").read_bytes()):
        if (size := int(end, 16) - (address := int(begin, 16))) <= UNSHARED_BYTES:
            content = ctypes.string_at(address, size)
            if remap(address, size, mmap.PROT_READ | mmap.PROT_WRITE, flags, -1, 0) == -1:
                raise MemoryError
            ctypes.memmove(address, content, size)


class _ValuePickler(pickle.Pickler):
    def persistent_id(self, value: object) -> bytes | None:
        tensor = reach.as_tensor(value.copy() if hasattr(value, "flags") and hasattr(value, "copy") else value)
        return None if tensor is None else tensors.bytes_of(tensor)


def _digest(batch: object) -> bytes:
    pickler = _ValuePickler(SimpleNamespace(write=(found := hashlib.sha256()).update))
    pickler.fast = True  # a cache returns one object in the place of equal ones
    pickler.dump(batch)
    return found.digest()
