"""End workers whose timers have expired (TORCHELASTIC_ENABLE_FILE_TIMER=1).

This is the other side of torch.distributed.elastic.timer.FileTimerClient. A worker writes to a named pipe when it
starts or releases a timer: one JSON object on a line, which is shorter than PIPE_BUF and therefore whole.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import time
from collections.abc import Callable, MutableMapping
from dataclasses import dataclass

from rdzv.bare import proc_tree
from rdzv.compat.swallowed import suppress
from rdzv.node import messages
from rdzv.node.processes.scratch import Scratch
from rendezvousd.common import aio

ENABLED, FILE = "TORCHELASTIC_ENABLE_FILE_TIMER", "TORCHELASTIC_TIMER_FILE"
READ_BYTES = 64 << 10  # what a pipe holds


@dataclass(frozen=True, slots=True)
class _Timer:
    pid: int
    scope: str
    at: float  # by time.time(), as the worker has it
    signal: int  # 0: only print a line
    started: int  # the process, because its pid may be used again


class FileTimer:
    """The timers of this node's workers."""

    def __init__(self, environ: MutableMapping[str, str], warn: Callable[[str], None]) -> None:
        """Create the pipe, and name it in the workers' environment. Raises OSError."""
        self._warn = warn
        self._scratch = None if environ.get(FILE) else Scratch()
        self._path = environ[FILE] if self._scratch is None else os.path.join(self._scratch.path, "timer")
        with suppress(FileNotFoundError):  # a launcher that was killed has left it
            os.remove(self._path)
        os.mkfifo(self._path, 0o600)
        # As long as a process has it open to write, reads do not return the end of the file.
        self._pipe = os.open(self._path, os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
        environ[FILE] = self._path
        self._timers: dict[tuple[int, str], _Timer] = {}

    async def watch(self) -> None:
        """Wait for requests and for timers until cancelled. Then remove the pipe."""
        loop, readable = asyncio.get_running_loop(), asyncio.Event()
        loop.add_reader(self._pipe, readable.set)
        try:
            while True:
                first = min((timer.at for timer in self._timers.values()), default=None)
                with contextlib.suppress(TimeoutError):
                    async with aio.timeout(None if first is None else max(0.0, first - time.time())):
                        await readable.wait()
                readable.clear()
                self._read()
                self._end_late_workers()
        finally:
            loop.remove_reader(self._pipe)
            os.close(self._pipe)
            with suppress(OSError):
                os.remove(self._path)
            if self._scratch is not None:
                self._scratch.remove()

    def _read(self) -> None:
        data = b""
        with contextlib.suppress(BlockingIOError):
            while True:
                data += os.read(self._pipe, READ_BYTES)
        for line in data.splitlines():
            with suppress(ValueError, KeyError, TypeError):  # not a request
                self._apply(json.loads(line))

    def _apply(self, request: dict[str, object]) -> None:
        pid, scope, at, number = (request[name] for name in ("pid", "scope_id", "expiration_time", "signal"))
        if not isinstance(pid, int) or not isinstance(at, int | float) or not isinstance(number, int):
            return
        self._timers.pop((pid, str(scope)), None)
        if at >= 0 and (started := proc_tree.started(pid)):  # a negative time releases the timer
            self._timers[pid, str(scope)] = _Timer(pid, str(scope), at, number, started)

    def _end_late_workers(self) -> None:
        now = time.time()
        for timer in sorted(self._timers.values(), key=lambda timer: timer.at):
            if timer.at > now or self._timers.pop((timer.pid, timer.scope), None) is None:
                continue
            if proc_tree.started(timer.pid) != timer.started:
                continue  # it has ended
            self._warn(messages.timer_expired(timer.pid, timer.scope, _name(timer.signal)))
            if timer.signal > 0:
                os.kill(timer.pid, timer.signal)


def timers(environ: MutableMapping[str, str], warn: Callable[[str], None]) -> FileTimer | None:
    """Return the timers, if the user has enabled them. None: there are none."""
    if environ.get(ENABLED) != "1":
        return None
    try:
        return FileTimer(environ, warn)
    except OSError as error:
        warn(messages.no_timers(messages.problem(error)))
        return None


async def watch(timers: FileTimer | None) -> None:
    """Watch the timers until cancelled, if there are any."""
    if timers is not None:
        await timers.watch()


def _name(number: int) -> str:
    return signal.Signals(number).name if number in {member.value for member in signal.Signals} else "no signal"
