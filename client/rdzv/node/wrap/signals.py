"""Signals as bytes on a descriptor, for a loop that also waits for sockets. Handlers cannot see who sent a signal."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Iterable

_SI_KERNEL = 0x80


class Signals:
    """These signals and SIGCHLD. They are blocked from now on, so none is lost while a child starts."""

    def __init__(self, numbers: Iterable[int]) -> None:
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if it is ignored, the kernel drops the exit codes of children
        self._numbers = {*numbers, signal.SIGCHLD}
        self._mask = signal.pthread_sigmask(signal.SIG_BLOCK, self._numbers)
        self._fd = -1

    def unblock(self) -> None:
        """Call this in a child."""
        signal.pthread_sigmask(signal.SIG_SETMASK, self._mask)

    def watch(self) -> None:
        """Begin to receive. This starts a thread, so fork before."""
        self._fd, written = os.pipe()
        threading.Thread(target=self._receive, args=(written,), daemon=True).start()

    def fileno(self) -> int:
        return self._fd

    def read(self) -> tuple[int, bool]:
        """Wait for a signal. Return its number, and whether a key of the terminal sent it to the process group."""
        number, is_from_key = os.read(self._fd, 2)
        return number, bool(is_from_key)

    def _receive(self, fd: int) -> None:
        while True:
            info = signal.sigwaitinfo(self._numbers)
            is_from_key = info.si_code == _SI_KERNEL and info.si_signo in (signal.SIGINT, signal.SIGQUIT)
            os.write(fd, bytes((info.si_signo, is_from_key)))


def exit_code(status: int) -> int:
    """Return the exit code that a shell reports for this result of `os.waitpid`."""
    code = os.waitstatus_to_exitcode(status)
    return code if code >= 0 else 128 - code
