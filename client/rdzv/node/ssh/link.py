"""The command's end of one ssh connection to a tether."""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import pwd
import shlex
import signal
import sys
from collections.abc import Callable, Mapping
from functools import partial

from msgspec.structs import replace

import rdzv
from rdzv.bare.prctl import SET_PDEATHSIG, prctl
from rdzv.net import credentials
from rdzv.node.cli import variables
from rdzv.node.output.marks import Marked
from rdzv.node.ssh import backlog, course, protocol
from rdzv.node.ssh.protocol import (
    Fitness,
    LauncherEnd,
    LinkCommand,
    Numbered,
    Receipt,
    Running,
    TetherTask,
    WorkerBytes,
    encode,
)
from rendezvousd.common import aio

LOGIN_S = 30.0  # until Python runs on the host
ALIVE_S = 10  # between two of ssh's own checks of the connection
ERRORS_BYTES = 4096
RECEIPT_BYTES = backlog.WINDOW_BYTES // 8  # this much output is confirmed at once
GAP = Marked("output of this host is missing here, because its connection was lost or too slow", is_warning=True)
LAST_WORDS_S = 1.0  # a control master of ssh may keep stderr open


def ssh_command(destination: str, patience_s: float) -> list[str]:
    """Return the command line. The user's configuration applies, except where it would break the link."""
    settings = (
        "BatchMode=yes",  # many hosts cannot share a prompt. An unknown host key is then an error
        "RemoteCommand=none",
        "ControlMaster=no",  # as a master it would end the sessions of others. An existing master is still used
        "ClearAllForwardings=yes",
        f"ServerAliveInterval={ALIVE_S}",
        f"ServerAliveCountMax={math.ceil(patience_s / ALIVE_S)}",
    )
    options = [word for setting in settings for word in ("-o", setting)]
    return ["ssh", "-T", *options, "--", destination, f"exec {shlex.join(tether_command())}"]


def tether_command() -> list[str]:
    return ["/bin/sh", "-c", protocol.BEFORE_PYTHON, "sh", sys.executable, "-c", protocol.BOOT]


def own_user() -> str:
    """Return the name of this user, as `id -un` prints it."""
    try:
        return pwd.getpwuid(os.geteuid()).pw_name
    except KeyError:
        return str(os.geteuid())


class SshLink:
    """One attempt to run a launcher on a host. `close` must be called."""

    def __init__(
        self,
        destination: str,
        request: TetherTask,
        on_output: Callable[[Marked | WorkerBytes], None],
        is_full: Callable[[], bool],
        own_login: Mapping[str, str] | None = None,
    ) -> None:
        """`is_full` returns whether the console can take no more. `own_login`: the environment of a tether that starts
        on this machine, without ssh; None: ssh starts it."""
        self._is_full = is_full
        self.receipt = Receipt()  # a link that replaces another one takes it over
        self._unconfirmed = 0  # bytes
        self._own_login = own_login
        self.other_user = ""  # the name of the login, if it is not the command's
        self._destination, self._request, self._on_output = destination, request, on_output
        self._now = asyncio.get_running_loop().time
        self._process: asyncio.subprocess.Process | None = None
        self._tasks: list[asyncio.Task[None]] = []
        self._errors = b""  # the end of ssh's stderr
        self._read_at = self._now()
        self.is_running = False  # it has a launcher

    @property
    def is_silent(self) -> bool:
        return self._now() > self._read_at + protocol.SILENT_S

    async def open(self, logins: asyncio.Semaphore) -> Fitness:
        """Log in, and return the result of the host's check."""
        try:
            async with logins, aio.timeout(LOGIN_S):
                release = await self._log_in()
        except TimeoutError:
            return Fitness("cut off", f"no login within {LOGIN_S:.0f} s")
        except OSError as error:
            return Fitness("unfit", f"cannot run ssh: {error.strerror}")
        if release not in ("", rdzv.__version__):
            return Fitness("unfit", f"rendezvousd {release} is installed, and this command has {rdzv.__version__}")
        try:
            async with aio.timeout(self._request.patience_s):
                notice = await self._next()
                return notice if isinstance(notice, Fitness) else await self.failure()
        except TimeoutError:
            return Fitness("cut off", f"the check of the host takes more than {self._request.patience_s:g} s")

    async def run(self, order: LinkCommand) -> LauncherEnd | None:
        """Start or follow a launcher, and return its end. None: the link has ended first."""
        self.is_running = True
        self.send(replace(order, receipt=self.receipt))
        try:
            notice = await self._next()
        finally:
            self.is_running = False
        if not isinstance(notice, LauncherEnd):
            return None
        self.send(LinkCommand(receipt=replace(self.receipt, has_end=True)))
        self.receipt = Receipt()
        return notice

    def confirm(self) -> None:
        """Let the host send further output, if the console has room."""
        if self._unconfirmed and not self._is_full():
            self._unconfirmed = 0
            self.send(LinkCommand(receipt=self.receipt))

    async def failure(self) -> Fitness:
        """Return why the link has ended."""
        assert self._process is not None
        await asyncio.wait(self._tasks[:1], timeout=LAST_WORDS_S)
        with contextlib.suppress(TimeoutError):
            await aio.wait_for(self._process.wait(), LAST_WORDS_S)
        return course.failure(self._process.returncode, self._errors.decode(errors="replace"), sys.executable)

    def send(self, message: TetherTask | LinkCommand) -> None:
        if self._process is not None and self._process.stdin is not None and not self._process.stdin.is_closing():
            self._process.stdin.write(encode(message))

    async def close(self) -> None:
        """End the link. A launcher that still runs goes on."""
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
        is_remote = self._own_login is None
        self._process = await asyncio.create_subprocess_exec(
            *(ssh_command(self._destination, self._request.patience_s) if is_remote else tether_command()),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            env=credentials.without_token(os.environ) if is_remote else self._own_login,
            limit=protocol.LINE_BYTES,
            preexec_fn=partial(prctl, SET_PDEATHSIG, signal.SIGTERM),
            start_new_session=True,  # it must outlast Ctrl-C, to show the end of the job
        )
        self._tasks = [asyncio.create_task(self._read_errors())]
        if not (line := await self._line_after(protocol.USER)):
            return ""
        request = self._request
        if (user := line.strip()) != own_user():
            self.other_user = user or "another user"
            request = replace(request, offered=variables.for_other_user(request.offered))
        libraries = {**request.offered, **request.imposed}.get(protocol.LIBRARY_PATH, "")
        assert self._process.stdin is not None
        self._process.stdin.write(os.fsencode(libraries.partition("\n")[0]) + b"\n")
        self.send(request)
        self._tasks.append(asyncio.create_task(self._beat()))
        return (await self._line_after(protocol.RELEASE)).strip()

    async def _next(self) -> Fitness | LauncherEnd | None:
        """Pass on the output until a verdict or an end arrives, and return that. None: the link has ended."""
        while line := await self._line_after(protocol.MARK):
            try:
                notice = protocol.notice_of(line)
            except ValueError:  # a background job of the shell has written into the line
                continue
            if isinstance(notice, Numbered):
                self._take(notice, len(line))
            elif isinstance(notice, Running) and notice.pid != self.receipt.pid:
                self.receipt = Receipt(notice.pid)
            elif isinstance(notice, Fitness | LauncherEnd):
                return notice
        return None

    def _take(self, notice: Numbered, size: int) -> None:
        if 0 < self.receipt.number < notice.number - 1:
            self._on_output(GAP)
        self._on_output(notice.piece)
        self.receipt = Receipt(self.receipt.pid, notice.number)
        self._unconfirmed += size
        if self._unconfirmed >= RECEIPT_BYTES:
            self.confirm()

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
            await asyncio.sleep(protocol.BEAT_S)
            self.send(LinkCommand())
