"""Keep the mover of this node running; see rdzv.rescue.storage.mover.

The launcher holds the mover's port and its door. So a new mover takes over where one has died or hangs.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import socket
import sys
from collections.abc import Callable, Sequence
from functools import partial
from typing import TypeVar

from msgspec.structs import asdict, replace

from rdzv.api.worker import RESCUE_JOB
from rdzv.compat.debug_log import get_logger
from rdzv.compat.swallowed import log_swallowed, suppress
from rdzv.net import credentials
from rdzv.net.run_blocking import run_blocking
from rdzv.node.processes.spawner_process import SpawnError
from rdzv.node.processes.supervisor import Supervisor
from rdzv.rescue.storage.mover.settings import READY, VARIABLE, Settings
from rdzv.rescue.storage.mover_calls import Attach, Door, Enter, Listen, NoMover, Ping, Request
from rdzv.state.errors import Refused
from rendezvousd.common import aio
from rendezvousd.common.text import one_line

T = TypeVar("T")

log = get_logger("rdzv.mover")

NAME = "mover"
PING_S = 2.0
STARTS_MAX = 3  # in a row without a reply
START_S = 300.0  # its imports may come from a busy file server
RESTART_S = 0.5
# Unlike -m, this does not let a file in the working directory stand in for a module.
_PROGRAM = "import sys; sys.path[:] = filter(None, sys.path); from rdzv.rescue.storage.mover.main import main; main()"


class MoverProcess:
    """All calls belong to the event loop of the launcher."""

    def __init__(self, warn: Callable[[str], None]) -> None:
        self.seat = Enter()
        self.copy_bytes = 0  # as of the last ping
        self._warn = warn
        self._outside: socket.socket | None = None  # the two ends of the door
        self._inside: socket.socket | None = None
        self._listener: socket.socket | None = None
        self._files: dict[Listen | Attach, Sequence[int]] = {}  # each mover gets these calls once
        self._has_news = asyncio.Event()
        self._has_started = asyncio.Event()  # or has been given up
        self._failed_starts = 0
        self._last_line = ""

    @property
    def is_running(self) -> bool:
        """Whether a mover runs, or is about to."""
        return self._inside is not None

    @property
    def has_started(self) -> bool:
        return self._has_started.is_set()

    @property
    def is_listening(self) -> bool:
        return self._listener is not None

    @property
    def door(self) -> int | None:
        return self._outside.fileno() if self._outside is not None and self.is_running else None

    def start(self, tasks: aio.TaskGroup, supervisor: Supervisor, settings: Settings) -> None:
        self._outside, self._inside = socket.socketpair(type=socket.SOCK_SEQPACKET)
        tasks.create_task(self._keep(supervisor, replace(settings, is_verbose=log.isEnabledFor(logging.DEBUG))))

    def listen(self, listener: socket.socket) -> None:
        self._listener = listener
        self._files[Listen()] = [listener.fileno()]
        self._has_news.set()

    def attach(self, local_rank: int, fds: Sequence[int]) -> None:
        self._files[Attach(local_rank)] = fds
        self._has_news.set()

    def enter(self, seat: Enter) -> None:
        if seat != self.seat:
            self.seat = seat
            self._has_news.set()

    async def started(self) -> None:
        """Return when the present mover takes calls, or is overdue."""
        with suppress(TimeoutError):
            async with aio.timeout(START_S):
                await self._has_started.wait()

    async def call(self, request: Request[T], fds: Sequence[int] = (), *, stall_s: float | None = None) -> T:
        """See `Door.call`. Raises Refused."""
        if self.door is None:
            raise NoMover("the node has no mover")
        return await run_blocking(partial(Door(self.door).call, request, fds, stall_s=stall_s), within_s=None)

    async def _keep(self, supervisor: Supervisor, settings: Settings) -> None:
        """Run one mover after the other, until the launcher ends. If none starts, all calls fail at once."""
        while self._failed_starts < STARTS_MAX:
            self._failed_starts += 1
            try:
                await self._run(supervisor, settings)
            except (SpawnError, OSError, Refused) as error:
                log_swallowed()
                self._last_line = str(error)
            self._has_started.clear()
            await supervisor.stop_helper(NAME)
            self.copy_bytes = 0
            await asyncio.sleep(RESTART_S)
        self._warn(f"the mover does not start, so no snapshot goes to a partner or a bucket: {self._last_line}")
        self._close_inside()

    def close(self) -> None:
        if self._outside is not None:
            self._outside.close()
        self._close_inside()

    def _close_inside(self) -> None:
        for sock in filter(None, (self._inside, self._listener)):
            sock.close()
        self._inside = None
        self._has_started.set()

    async def _run(self, supervisor: Supervisor, settings: Settings) -> None:
        """Return when the mover has ended. Raises NoMover if it hangs, SpawnError and OSError."""
        env = credentials.without_token(os.environ)
        env[VARIABLE] = json.dumps(asdict(settings))
        env[RESCUE_JOB] = json.dumps({"launcher": settings.launcher})
        assert self._inside is not None
        fds = [self._inside.fileno()]
        ours, theirs = socket.socketpair()
        with ours:
            with theirs:
                await supervisor.start_helper(NAME, [sys.executable, "-c", _PROGRAM], env, fds, stderr=theirs.fileno())
            tasks = [asyncio.create_task(self._read_log(ours)), asyncio.create_task(self._keep_informed())]
            try:
                await next(iter(asyncio.as_completed(tasks)))
            finally:
                for task in tasks:
                    task.cancel()
                await asyncio.gather(*tasks, return_exceptions=True)

    async def _read_log(self, stderr: socket.socket) -> None:
        stderr.setblocking(False)
        while data := await asyncio.get_running_loop().sock_recv(stderr, 1 << 16):
            for line in filter(None, data.decode(errors="replace").splitlines()):
                self._last_line = one_line(line)
                if line == READY:
                    self._has_started.set()
                log.debug("mover: %s", self._last_line)

    async def _keep_informed(self) -> None:
        await self.started()
        entered = None
        passed: set[Listen | Attach] = set()
        while True:
            self._has_news.clear()
            for request in self._files.keys() - passed:
                await self.call(request, self._files[request])
                passed.add(request)
            if entered != self.seat:
                entered = self.seat
                await self.call(entered)
            self.copy_bytes = await self.call(Ping())
            self._failed_starts = 0
            timer = asyncio.get_running_loop().call_later(PING_S, self._has_news.set)
            await self._has_news.wait()
            timer.cancel()
