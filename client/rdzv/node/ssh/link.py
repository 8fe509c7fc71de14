"""The command's end of one ssh connection to a tether."""

from __future__ import annotations

import asyncio
import contextlib
import json
import math
import os
import shlex
import signal
import sys
from collections.abc import Callable
from functools import partial

import rdzv
from rdzv.bare.prctl import SET_PDEATHSIG, prctl
from rdzv.net import credentials
from rdzv.node.ssh import course
from rdzv.node.ssh.protocol import BEAT_S, BOOT, MARK, RELEASE, Notice, Order, Request, encode
from rendezvousd.common import aio

LOGIN_S = 30.0  # until Python runs on the host
ALIVE_S = 10  # between two of ssh's own checks of the connection
SILENT_S = 5 * BEAT_S
LINE_BYTES = 1 << 20
ERRORS_BYTES = 4096
LAST_WORDS_S = 1.0  # a control master of ssh may keep stderr open


def ssh_command(destination: str, patience_s: float) -> list[str]:
    """Return the command line. The user's configuration applies, except where it would break the link."""
    settings = (
        "BatchMode=yes",  # many hosts cannot share a prompt. An unknown host key is then an error
        "RemoteCommand=none",
        f"ServerAliveInterval={ALIVE_S}",
        f"ServerAliveCountMax={math.ceil(patience_s / ALIVE_S)}",
    )
    options = [word for setting in settings for word in ("-o", setting)]
    return ["ssh", "-T", *options, "--", destination, f"exec {shlex.quote(sys.executable)} -c '{BOOT}'"]


class Link:
    """One attempt to run a launcher on a host. `close` must be called."""

    def __init__(self, destination: str, request: Request, on_output: Callable[[int, bytes], None]) -> None:
        self._destination, self._request, self._on_output = destination, request, on_output
        self._now = asyncio.get_running_loop().time
        self._process: asyncio.subprocess.Process | None = None
        self._tasks: list[asyncio.Task[None]] = []
        self._errors = b""  # the end of ssh's stderr
        self._read_at = self._now()
        self.is_running = False  # it has a launcher

    @property
    def is_silent(self) -> bool:
        return self._now() > self._read_at + SILENT_S

    async def open(self, logins: asyncio.Semaphore) -> Notice:
        """Log in, and return the result of the host's check."""
        try:
            async with logins, aio.timeout(LOGIN_S):
                release = await self._log_in()
        except TimeoutError:
            return Notice("cut off", f"no login within {LOGIN_S:.0f} s")
        except OSError as error:
            return Notice("unfit", f"cannot run ssh: {error.strerror}")
        if release not in ("", rdzv.__version__):
            return Notice("unfit", f"rendezvousd {release} is installed, and this command has {rdzv.__version__}")
        try:
            async with aio.timeout(self._request.patience_s):
                return await self._next() or await self.failure()
        except TimeoutError:
            return Notice("cut off", f"the check of the host takes more than {self._request.patience_s:g} s")

    async def run(self, options: list[str]) -> int | None:
        """Run a launcher with these further options, and return its exit code. None: the link has ended first."""
        self.is_running = True
        self.send(Order(start=options))
        try:
            notice = await self._next()
        finally:
            self.is_running = False
        return None if notice is None else notice.number

    async def ended(self) -> None:
        """Return when the link has ended."""
        while await self._next() is not None:
            pass

    async def failure(self) -> Notice:
        """Return why the link has ended."""
        assert self._process is not None
        await asyncio.wait(self._tasks[:1], timeout=LAST_WORDS_S)
        with contextlib.suppress(TimeoutError):
            await aio.wait_for(self._process.wait(), LAST_WORDS_S)
        return course.failure(self._process.returncode, self._errors.decode(errors="replace"), sys.executable)

    def send(self, message: Request | Order) -> None:
        if self._process is not None and self._process.stdin is not None and not self._process.stdin.is_closing():
            self._process.stdin.write(encode(message))

    async def close(self) -> None:
        """End ssh. A launcher that still runs then leaves."""
        for task in self._tasks:
            task.cancel()
        if (process := self._process) is None:
            return
        assert process.stdin is not None
        process.stdin.close()
        with contextlib.suppress(TimeoutError):
            await aio.wait_for(process.wait(), LAST_WORDS_S)
        if process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                process.terminate()

    async def _log_in(self) -> str:
        """Return the release on the host. Empty: the link has ended."""
        self._process = await asyncio.create_subprocess_exec(
            *ssh_command(self._destination, self._request.patience_s),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            env=credentials.without_token(os.environ),
            limit=LINE_BYTES,
            preexec_fn=partial(prctl, SET_PDEATHSIG, signal.SIGTERM),
            start_new_session=True,  # it must outlast Ctrl-C, to show the end of the job
        )
        self.send(self._request)
        self._tasks = [asyncio.create_task(self._read_errors()), asyncio.create_task(self._beat())]
        return (await self._line_after(RELEASE)).strip()

    async def _next(self) -> Notice | None:
        """Pass on the output until another notice arrives, and return that. None: the link has ended."""
        while line := await self._line_after(MARK):
            try:
                notice = Notice(**json.loads(line))
            except ValueError:  # a background job of the shell has written into the line
                continue
            if notice.kind == "output":
                self._on_output(notice.number, notice.text.encode("latin-1"))
            elif notice.kind != "beat":
                return notice
        return None

    async def _line_after(self, mark: str) -> str:
        """Return the rest of the next whole line with this mark. Empty: the link has ended."""
        assert self._process is not None
        assert self._process.stdout is not None
        while True:
            try:
                line = (await self._process.stdout.readline()).decode("latin-1")
            except ValueError:  # too long, so it is the shell's
                continue
            if not line.endswith("\n"):
                return ""
            self._read_at = self._now()
            if mark in line:
                return line.partition(mark)[2]

    async def _read_errors(self) -> None:
        assert self._process is not None
        assert self._process.stderr is not None
        while data := await self._process.stderr.read(ERRORS_BYTES):
            self._errors = (self._errors + data)[-ERRORS_BYTES:]

    async def _beat(self) -> None:
        while True:
            await asyncio.sleep(BEAT_S)
            self.send(Order())
