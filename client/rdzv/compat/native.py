"""Raw memory and functions of C libraries, through ctypes."""

from __future__ import annotations

import ctypes
import errno
import functools
import os
import signal
import socket
import struct
import sys
import threading
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from operator import add
from typing import Any

_libc = ctypes.CDLL(None)
_syscall = ctypes.CDLL(None, use_errno=True).syscall
_ADDRESS_BYTES = 128  # of sockaddr_storage
_FAMILY_AND_PORT = struct.Struct("=H2s")  # the port has the order of the network
_AT_FDCWD, _STATX_BTIME, _HANDLE_BYTES = -100, 0x800, 128
_PR_SET_PTRACER = 0x59616D61
_START_WRITING = 2  # SYNC_FILE_RANGE_WRITE
_RELAXED = 2  # cudaStreamCaptureModeRelaxed
_QUOTACTL_FD = 443  # on all architectures, since Linux 5.14
_GET_USER_QUOTA = 0x800007 << 8
_FUTEX = {"x86_64": 202, "aarch64": 98, "riscv64": 98, "ppc64le": 221}.get(os.uname().machine)  # all little-endian
_FUTEX_WAIT, _FUTEX_WAKE = 0, 1
_ENDS_OF_WAIT = (errno.ETIMEDOUT, errno.EAGAIN, errno.EINTR)
_QUOTA_WORDS = 9  # of if_dqblk
_OF_CTYPES = ctypes.Array.__mro__[1]  # the base of all its types has no public name

Library = ctypes.CDLL  # the class of a loaded one
bytes_at = ctypes.string_at  # takes an address and a size
memcmp = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t)(("memcmp", _libc))


@functools.cache
def address_space() -> memoryview:
    """Return a view whose indexes are addresses. Read only those of objects that are alive."""
    return memoryview((ctypes.c_ubyte * (sys.maxsize - 7)).from_address(0)).cast("B")


def wait_for_change(words: memoryview[int], index: int, seen: int, seconds: int) -> bool:
    """Sleep until another process calls `wake` for this shared word, unless it has changed already.

    Return False if this system cannot wait in that way. The word must fit 32 bits.
    """
    timeout = (ctypes.c_long * 2)(seconds, 0)
    is_refused = _futex(words, index, _FUTEX_WAIT, seen, timeout) != 0 and ctypes.get_errno() not in _ENDS_OF_WAIT
    return not is_refused


def wake(words: memoryview[int], index: int) -> None:
    _futex(words, index, _FUTEX_WAKE, 1 << 30, None)


def _futex(words: memoryview[int], index: int, operation: int, value: int, timeout: object) -> int:
    if _FUTEX is None:
        ctypes.set_errno(errno.ENOSYS)
        return -1
    address = ctypes.addressof(ctypes.c_int.from_buffer(words, index * words.itemsize))
    return int(_syscall(ctypes.c_long(_FUTEX), ctypes.c_void_p(address), operation, value, timeout, None, 0))


def memory_at(address: int, size: int) -> memoryview:
    """Return a view that can be written. The caller keeps its owner alive."""
    return address_space()[address : address + size]


def memories_at(addresses: Sequence[int], sizes: Iterable[int]) -> Iterator[memoryview]:
    """Return the `memory_at` each address, without a Python call for each."""
    return map(address_space().__getitem__, map(slice, addresses, map(add, addresses, sizes)))


def is_shared_value(value: Any) -> bool:
    """Return whether this is the memory of a `multiprocessing.Value` or `Array`."""
    return issubclass(type(value), _OF_CTYPES) and "_wrapper" in vars(value) and ctypes.sizeof(value) > 0


def peer_port(descriptor: int) -> int:
    """Return the TCP port that a socket is connected to; 0: there is none.

    A `socket` object would make the connection non-blocking if the script has called `socket.setdefaulttimeout`.
    """
    address = ctypes.create_string_buffer(_ADDRESS_BYTES)
    if _libc.getpeername(descriptor, address, ctypes.byref(ctypes.c_uint32(_ADDRESS_BYTES))):
        return 0
    family, port = _FAMILY_AND_PORT.unpack_from(address.raw)
    return int.from_bytes(port, "big") if family in (socket.AF_INET, socket.AF_INET6) else 0


def birth_of(path: str) -> str:
    """Return a mark of a folder. A new one often gets the inode of a deleted one, but its time of birth differs, or on
    NFS its file handle. Empty: there is no such folder."""
    facts = ctypes.create_string_buffer(256)
    try:
        inode = os.stat(path).st_ino
    except OSError:
        return ""
    has_facts = hasattr(_libc, "statx") and not _libc.statx(_AT_FDCWD, os.fsencode(path), 0, _STATX_BTIME, facts)
    if has_facts and struct.unpack_from("I", facts)[0] & _STATX_BTIME:
        return f"{inode}-{facts.raw[80:92].hex()}"
    handle = ctypes.create_string_buffer(struct.pack("I", _HANDLE_BYTES), 8 + _HANDLE_BYTES)
    _libc.name_to_handle_at(_AT_FDCWD, os.fsencode(path), handle, ctypes.byref(ctypes.c_int()), 0)
    return f"{inode}-{handle.raw.hex().rstrip('0')}"


def start_writing(descriptor: int) -> None:
    """Let the disk begin to write a file, without waiting for it."""
    _libc.sync_file_range(descriptor, ctypes.c_int64(0), ctypes.c_int64(0), _START_WRITING)


def allow_tracing(pid: int) -> None:
    """Let a process and its children read the memory of this one. With Yama, only a parent may otherwise."""
    _libc.prctl(_PR_SET_PTRACER, ctypes.c_ulong(pid), 0, 0, 0)


def relax_stream_capture() -> None:
    """Keep the calls of this thread from failing a CUDA graph that another thread captures.

    It calls the driver, because the function of CUDA's runtime would make a context on the first GPU.
    """
    with suppress(OSError, AttributeError):  # the process has not loaded that driver
        driver = ctypes.CDLL("libcuda.so.1", os.RTLD_NOLOAD)
        driver.cuThreadExchangeStreamCaptureMode(ctypes.byref(ctypes.c_int(_RELAXED)))
    with suppress(AttributeError):  # torch is not built for AMD's GPUs
        _libc.hipThreadExchangeStreamCaptureMode(ctypes.byref(ctypes.c_int(_RELAXED)))


def _wait_for_ever(_: object) -> int:
    threading.Event().wait()
    return 0


_WAIT_FOR_EVER = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p)(_wait_for_ever)


def stop_main_thread() -> bool:
    """Let the main thread wait for ever before its next line of Python. Return False if that has failed."""
    return bool(ctypes.pythonapi.Py_AddPendingCall(_WAIT_FOR_EVER, None) == 0)


class AbortTimer:
    """A timer of the kernel that sends SIGABRT to this process, also while a thread holds the GIL."""

    def __init__(self) -> None:
        self._system, self._timer = ctypes.CDLL("librt.so.1"), ctypes.c_void_p()
        event = (ctypes.c_int * 16)(0, 0, signal.SIGABRT)  # struct sigevent
        self._exists = self._system.timer_create(1, event, ctypes.byref(self._timer)) == 0  # CLOCK_MONOTONIC

    def start(self, seconds: int) -> None:
        """Start it, or start it again."""
        if self._exists:
            self._system.timer_settime(self._timer, 0, (ctypes.c_long * 4)(0, 0, seconds, 0), None)

    def close(self) -> None:
        if self._exists:
            self._system.timer_delete(self._timer)


def user_quota(folder: os.PathLike[str]) -> tuple[int, int, int]:
    """Return the bytes that this user has on a folder's file system, the soft limit and the hard one.

    0: unknown, or a soft limit in its grace period.
    """
    reply = (ctypes.c_uint64 * _QUOTA_WORDS)()
    with suppress(OSError):
        fd = os.open(folder, os.O_PATH)
        _libc.syscall(_QUOTACTL_FD, fd, ctypes.c_uint(_GET_USER_QUOTA), ctypes.c_uint(os.geteuid()), reply)
        os.close(fd)
    hard_kib, soft_kib, used_bytes, _, _, _, grace_ends_at, *_ = reply
    return used_bytes, 0 if time.time() < grace_ends_at else 1024 * soft_kib, 1024 * hard_kib
