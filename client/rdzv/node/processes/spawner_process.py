"""The spawner and its keeper as child processes of the launcher: start, messages, end and clean-up."""

from __future__ import annotations

import asyncio
import ctypes
import math
import os
import resource
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from rdzv import bare
from rdzv.bare import proc_tree
from rdzv.bare.wire import INSTANT, LEASE_ENDED
from rdzv.compat.swallowed import log_swallowed, suppress
from rdzv.node.processes.exits import describe_exit
from rdzv.node.processes.facts import SpawnerEnded
from rdzv.node.processes.link import ProcessSocket
from rdzv.node.processes.scribe_process import SCRIBE_PIDS
from rendezvousd.common import aio

if TYPE_CHECKING:
    from rdzv.bare.wire import Body

# Read at import, because the launcher later installs signal handlers and raises its limits. Workers inherit signals
# that were ignored at the start (SIGHUP under nohup), except those that every Python ignores.
_IGNORED_AT_START = tuple(
    int(number)
    for number in signal.valid_signals() - {signal.SIGPIPE, signal.SIGXFSZ}
    if signal.getsignal(number) is signal.SIG_IGN
)
_BLOCKED_AT_START = tuple(map(int, signal.pthread_sigmask(signal.SIG_BLOCK, ())))
_NOFILE_AT_START, _ = resource.getrlimit(resource.RLIMIT_NOFILE)

# An interpreter without site-packages starts in 0.03 s. From a slow shared file system it has taken seconds.
READY_S = 30.0
# After its socket is closed, the spawner cleans up for up to SWEEP_S (5 s). Then both are killed.
CLOSE_S = 7.0
# How long to kill what a dead spawner left behind, and the pause between two attempts.
CLEAR_S = 5.0
CLEAR_TICK_S = 0.01


class SpawnError(Exception):
    """There is no spawner, or it could not start a helper. The text is for users."""


class SpawnerProcess:
    """A running spawner and its keeper. If one ends, so does the other. `on_body` gets the spawner's messages. `on_end`
    is called once after the last message, with the reason."""

    def __init__(
        self,
        on_body: Callable[[Body], None],
        on_end: Callable[[SpawnerEnded], None],
        *,
        isolate: bool,
        has_worker_lease: bool = False,
    ) -> None:
        """Start the keeper from this thread, without a fork of Python. `isolate`: use a PID namespace; the spawner's
        messages then have pids of this namespace. `has_worker_lease`: `set_lease_end` will be used. Raises
        SpawnError."""
        self._loop = asyncio.get_running_loop()
        self._on_body = on_body
        self._on_end = on_end
        self._ready: asyncio.Future[None] = self._loop.create_future()
        self.ended = asyncio.Event()
        self.pid = 0  # the spawner's pid, once it is ready
        # These descendants of the launcher do not belong to the spawner.
        self._others = frozenset(proc_tree.descendants(os.getpid()))
        lease_fd, self._lease_fd = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK) if has_worker_lease else (-1, -1)
        try:
            self._process, sock = _start("pid" if isolate else "", lease_fd)
        except SpawnError:
            _close(self._lease_fd)
            raise
        finally:
            _close(lease_fd)
        self.link = ProcessSocket(sock, self._receive, self.kill)
        threading.Thread(target=self._watch, name="keeper", daemon=True).start()

    @property
    def keeper_pid(self) -> int:
        return self._process.pid

    async def ready(self) -> None:
        """Return when the spawner accepts requests. Raises SpawnError if it died or takes too long."""
        try:
            async with aio.timeout(READY_S):
                await asyncio.shield(self._ready)
        except TimeoutError:
            self.kill()
            raise SpawnError(f"the spawner was not ready within {READY_S:.0f} s") from None

    def kill(self) -> None:
        if not self.ended.is_set():
            self._process.kill()

    def set_lease_end(self, until: float | None) -> None:
        """Make the keeper kill everything at this instant of CLOCK_BOOTTIME. None: never."""
        if self._lease_fd < 0:
            return
        # A keeper that does not read uses the earlier instant. A dead keeper has cleaned up already.
        with suppress(BlockingIOError, BrokenPipeError):
            os.write(self._lease_fd, INSTANT.pack(math.inf if until is None else until))

    async def close(self, *, releases: bool = False) -> None:
        """Make the spawner kill everything below it, and return when it has ended. `releases`: except the
        background."""
        if releases:
            self.link.post({"do": "release"})
        else:
            self.link.close()
        try:
            async with aio.timeout(CLOSE_S):
                await self.ended.wait()
        except TimeoutError:
            log_swallowed()
            self.kill()
            await self.ended.wait()

    async def clear(self) -> tuple[int, dict[int, int]]:
        """Kill everything that the dead spawner and keeper left behind, which the launcher has adopted. A spawner whose
        keeper died is killed last, because it cleans up too. Return how many processes could not be killed in CLEAR_S,
        and the exit code or -signal of each child that was reaped here, by pid."""
        statuses: dict[int, int] = {}
        deadline = self._loop.time() + CLEAR_S
        while True:
            self._kill_adopted(statuses)
            below = proc_tree.descendants(os.getpid(), without=self._others | SCRIBE_PIDS)
            if not below or self._loop.time() > deadline:
                return len(below), statuses
            spared = self.pid if any(pid != self.pid and not proc_tree.is_dead(pid) for pid in below) else 0
            for pid in below:
                if pid != spared:
                    _kill_and_reap(pid, statuses)
            await asyncio.sleep(CLEAR_TICK_S)

    def _kill_adopted(self, statuses: dict[int, int]) -> None:
        """Kill direct children first. A process that keeps replacing itself may have changed its pid before a full scan
        ends."""
        for pid in proc_tree.children(os.getpid()):
            if pid not in self._others and pid not in SCRIBE_PIDS and pid != self.pid:
                _kill_and_reap(pid, statuses)

    def _receive(self, body: Body) -> None:
        if body["is"] == "forbidden":
            self._refuse(body["text"])
        elif body["is"] == "ready":
            self.pid = next(iter(proc_tree.children(self._process.pid)), 0)
            if not self._ready.done():
                self._ready.set_result(None)
        else:
            self._on_body(body)

    def _refuse(self, text: str) -> None:
        if not self._ready.done():
            self._ready.set_exception(SpawnError(text))
            self._ready.exception()  # prevents a log line if no call waits

    def _watch(self) -> None:
        """Wait for the keeper's end in a thread. Some kernels have no pidfds, and some containers forbid them."""
        with suppress(ChildProcessError):  # `kill` has reaped it already
            os.waitid(os.P_PID, self._process.pid, os.WEXITED | os.WNOWAIT)
        with suppress(RuntimeError):  # the loop was closed in the meantime
            self._loop.call_soon_threadsafe(self._died)

    def _died(self) -> None:
        self.link.finish()
        code = self._process.wait()
        _close(self._lease_fd)
        self._lease_fd = -1
        self.ended.set()
        end = _end_of(code)
        self._refuse(end.text)
        self._on_end(end)


def _end_of(code: int) -> SpawnerEnded:
    """Interpret the keeper's exit code. It ends like the spawner, with a shell's exit code for a signal."""
    if code == LEASE_ENDED:
        return SpawnerEnded(text="the worker lease has ended", by_lease=True)
    exited, signalled = (code, 0) if 0 <= code <= 128 else (0, code - 128 if code > 128 else -code)
    return SpawnerEnded(text=f"the spawner or its keeper ended unexpectedly: {describe_exit(exited, signalled)}")


def _close(fd: int) -> None:
    if fd >= 0:
        os.close(fd)


def _start(isolate: str, lease_fd: int) -> tuple[subprocess.Popen[bytes], socket.socket]:
    """Return the process and our end of its socket. It inherits our stderr, so that a traceback is visible."""
    script = Path(bare.__file__).with_name("keeper.py")
    ignored, blocked = (",".join(map(str, numbers)) for numbers in (_IGNORED_AT_START, _BLOCKED_AT_START))
    try:
        ours, theirs = socket.socketpair()
    except OSError as refused:
        raise SpawnError(f"cannot create a socket to the spawner: {refused.strerror}") from refused
    with theirs:
        fd = theirs.fileno()
        argv = [sys.executable, "-S", "-s", str(script), str(fd), ignored, blocked, str(_NOFILE_AT_START)]
        argv += [isolate, *([] if lease_fd < 0 else [str(lease_fd)])]
        fds = [fd, *([] if lease_fd < 0 else [lease_fd])]
        try:
            process = subprocess.Popen(
                argv,
                env={name: value for name, value in os.environ.items() if _is_for_keeper(name)},
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                pass_fds=fds,
                start_new_session=True,
            )
        except OSError as refused:
            ours.close()
            raise SpawnError(f"cannot start the spawner ({sys.executable}): {refused.strerror}") from refused
    return process, ours


def _is_for_keeper(variable: str) -> bool:
    """Return whether the keeper gets this variable. Of Python's own variables it needs only PYTHONHOME, without which
    some installations do not start."""
    return variable == "PYTHONHOME" or not variable.startswith("PYTHON")


def _kill_and_reap(pid: int, statuses: dict[int, int]) -> None:
    try:
        os.kill(pid, signal.SIGKILL)
        reaped, status = os.waitpid(pid, os.WNOHANG)
    except (ProcessLookupError, PermissionError, ChildProcessError):
        log_swallowed()
        return  # it is gone, or the child of another process; it becomes ours when its parent dies
    if reaped:
        statuses[pid] = os.waitstatus_to_exitcode(status)


def become_subreaper(yes: bool) -> bool:
    """Set whether this process adopts its orphaned descendants, and return the previous setting. Raises SpawnError."""
    if sys.platform != "linux":
        raise SpawnError("rdzvrun needs Linux")
    from rdzv.bare.prctl import GET_CHILD_SUBREAPER, SET_CHILD_SUBREAPER, prctl  # its import fails on other systems

    before = ctypes.c_int()
    if not (prctl(GET_CHILD_SUBREAPER, ctypes.byref(before)) and prctl(SET_CHILD_SUBREAPER, ctypes.c_ulong(yes))):
        raise SpawnError(
            f"prctl(PR_SET_CHILD_SUBREAPER): {os.strerror(ctypes.get_errno())}; does a seccomp profile forbid it?"
        )
    return bool(before.value)
