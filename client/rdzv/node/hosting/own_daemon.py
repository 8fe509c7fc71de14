"""A daemon that a launcher starts: for a job of one node, or for all nodes of its job. It ends with the launcher."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Awaitable, Callable, Sequence
from typing import TypeAlias

from rdzv.compat.swallowed import log_swallowed, suppress
from rdzv.net.endpoints import Endpoint, parse_endpoint
from rendezvousd.common import aio

READY_S = 30.0  # until it reports its port: 0.3 s, or much longer from a slow shared file system
RESTART_S = 1.0  # between two attempts to restart it
# After its pipe is closed, it serves the other nodes for one lease at most.
END_S = 30.0
NO_LEASE = 6 * 24 * 3600  # seconds, and heartbeats of one second: longer than a launcher is ever stopped
LINE_MAX = 256  # bytes of the daemon's first line
LOG_LINE_MAX = 16 << 10
# It has its launcher's token, and no settings that are for a daemon of other nodes.
CLOSED = ("--token-file=", "--tls-cert=", "--tls-key=", "--tls-client-ca=")
SHOWN = ("warning", "error", "critical")  # levels that users see

# Returns the command, given the numbers that the descriptors for its address and for its end have in the daemon.
DaemonCommand: TypeAlias = Callable[[int, int], list[str]]
# Starts the daemon, with this descriptor as its stderr, and passes the other two. Raises NotServing.
StartDaemon: TypeAlias = Callable[[DaemonCommand, int, tuple[int, int]], Awaitable[None]]
# The daemon must not import a file in the working directory that has the name of a module. Python 3.10 has no -P.
_MAIN = "import sys; sys.path[:] = filter(None, sys.path); import rendezvousd.__main__"
_DAEMON = ("-P", "-m", "rendezvousd") if sys.version_info >= (3, 11) else ("-c", _MAIN)


class NotServing(Exception):
    """The daemon did not start. The text is for users."""


class OwnDaemon:
    """`start` starts the daemon, `keep` restarts it on the same port after it has died, and `end` ends it."""

    def __init__(
        self,
        start: StartDaemon,
        listen: Sequence[Endpoint],
        options: Sequence[str],
        log: Callable[[str], None],
        on_end: Callable[[], None] = lambda: None,
    ) -> None:
        """`listen`: port 0 is any free port. `log` is called with each line of the daemon's log."""
        self._start_process = start
        self._listen = tuple(listen)
        self._options = tuple(options)
        self._log, self._on_end = log, on_end
        self._last_line = ""
        self._held = -1  # our end of the pipe that starts and ends the daemon; -1: there is no process
        self._ready = -1  # the pipe for its address, until `start` has read it
        self._ended = asyncio.Event()
        self._ended.set()

    async def prepare(self) -> None:
        """Start the process, which waits with its imports done. Raises NotServing."""
        ready, ready_out = os.pipe()
        log, log_out = os.pipe()
        control, held = os.pipe()
        try:
            await self._start_process(self._command, log_out, (ready_out, control))
        except BaseException:
            for ours in (ready, log, held):
                os.close(ours)
            raise
        finally:
            for theirs in (ready_out, log_out, control):
                os.close(theirs)
        self._ready, self._held = ready, held
        self._ended.clear()
        self._read_log(log)

    async def start(self) -> Endpoint:
        """Let the daemon serve. Return its first endpoint. Raises NotServing."""
        if self._held < 0:
            await self.prepare()
        ready, self._ready = self._ready, -1
        try:
            with suppress(BrokenPipeError):  # it has ended
                os.write(self._held, b"\n")
            line = await _first_line(ready)
        finally:
            os.close(ready)
        if not line:
            self.let_go()
            tried = " ".join(self._command(3, 4)[:4])
            raise NotServing(self._last_line or f"the daemon of this launcher does not start; try: {tried}")
        found = parse_endpoint(line)
        self._listen = tuple(Endpoint(endpoint.host, endpoint.port or found.port) for endpoint in self._listen)
        return found

    async def keep(self) -> None:
        """Restart the daemon each time that it dies, until cancelled."""
        while True:
            await self._ended.wait()
            try:
                await self.start()
            except NotServing:
                log_swallowed()
                await asyncio.sleep(RESTART_S)

    @property
    def has_ended(self) -> bool:
        """Whether there is no process."""
        return self._ended.is_set()

    @property
    def last_line(self) -> str:
        """The last line of its log."""
        return self._last_line

    async def end(self, hurried: asyncio.Event, within_s: float = END_S) -> None:
        """End the daemon. Return when it has ended or `hurried` is set, after `within_s` at most."""
        self.let_go()
        waits = [asyncio.ensure_future(event.wait()) for event in (self._ended, hurried)]
        try:
            await asyncio.wait(waits, timeout=within_s, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for wait in waits:
                wait.cancel()

    def let_go(self) -> None:
        """Let the daemon end by itself, after the other nodes have received their last messages."""
        if self._held >= 0:
            os.close(self._held)
            self._held = -1
        if self._ready >= 0:
            os.close(self._ready)
            self._ready = -1

    def _command(self, ready: int, until: int) -> list[str]:
        argv = [sys.executable, *_DAEMON, *(f"--listen={endpoint}" for endpoint in self._listen)]
        return [*argv, f"--ready-fd={ready}", f"--control-fd={until}", *self._options]

    def _read_log(self, fd: int) -> None:
        """Read the daemon's log until it ends, which is when the daemon has ended."""
        loop = asyncio.get_running_loop()
        rest = b""

        def more() -> None:
            nonlocal rest
            chunk = os.read(fd, LOG_LINE_MAX)
            *lines, rest = (rest + chunk).split(b"\n")
            if not chunk or len(rest) > LOG_LINE_MAX:
                lines, rest = [*lines, rest], b""
            for line in filter(None, lines):
                self._last_line = line.decode("utf-8", "replace")
                self._log(self._last_line)
            if not chunk:
                loop.remove_reader(fd)
                os.close(fd)
                self.let_go()
                self._ended.set()
                self._on_end()

        loop.add_reader(fd, more)


class Warnings:
    """Finds the warnings in a daemon's log."""

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._shown = False  # the last line was shown, and so are the indented ones after it

    def put(self, line: str) -> None:
        """Show a line `TIME LEVEL logger: text`, or more of the line before, if users have to see it."""
        if not line.startswith(" "):
            _, level, line = (*line.split(" ", 2), "", "")[:3]
            self._shown = level in SHOWN
        if self._shown:
            self._warn(f"rendezvousd: {line}")


def alone(*, leases: bool) -> list[str]:
    """Return the options of a daemon whose only node is this launcher.

    If the launcher is silent, it was stopped (Ctrl-Z, a debugger). No other node could replace it, and its workers
    continue, so the lease is very long. `leases`: the workers end with the node's lease (--on-daemon-loss=stop), so it
    must have the usual length.
    """
    lease = [] if leases else [f"--lease-intervals={NO_LEASE}", f"--reconnect-grace={NO_LEASE}"]
    return [*CLOSED, *lease]


async def _first_line(fd: int) -> str:
    """Return the first line from a pipe; empty if the pipe ends first, or after READY_S."""
    loop = asyncio.get_running_loop()
    ready: asyncio.Future[str] = loop.create_future()
    read = b""

    def more() -> None:
        nonlocal read
        chunk = os.read(fd, LINE_MAX)
        read += chunk
        if not ready.done() and (not chunk or b"\n" in read or len(read) > LINE_MAX):
            ready.set_result(read.decode("ascii", "replace").partition("\n")[0].strip() if b"\n" in read else "")

    loop.add_reader(fd, more)
    try:
        async with aio.timeout(READY_S):
            return await ready
    except TimeoutError:
        log_swallowed()
        return ""
    finally:
        loop.remove_reader(fd)
