"""The shim is the parent of a host's launcher. It outlives the ssh connection, so that a later one finds the launcher.

It sends the launcher's output to the tethers that follow. In a job without an endpoint, it keeps each piece until the
command has confirmed it, and a slow command slows the launcher down. Its socket also reserves the node: two launchers
would use the same GPUs.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
import os
import signal
import socket
import struct
import sys
import time
from collections.abc import AsyncIterator
from functools import partial
from typing import NoReturn

import msgspec
from msgspec.structs import replace

from rdzv.bare.prctl import SET_PDEATHSIG, prctl
from rdzv.node.agent.line_kinds import LineKind
from rdzv.node.output import marks
from rdzv.node.output.marks import Marked, Splitter
from rdzv.node.ssh import course
from rdzv.node.ssh.backlog import Backlog
from rdzv.node.ssh.host_files import BoundedLog, HostFiles
from rdzv.node.ssh.protocol import (
    SILENT_S,
    CommandJob,
    LauncherEnd,
    LinkCommand,
    Running,
    ShimTask,
    WorkerBytes,
    encode,
    order_of,
)
from rendezvousd.common import aio

CHUNK_BYTES = 64 << 10
BEHIND_BYTES = 16 << 20  # of output that a follower has not read. It misses what comes beyond that
OUTPUT_S = 10.0  # for the last output after the launcher's end; a process that cannot be killed may keep the pipe open
CONNECT_S = 5.0
LOOK_S = 0.5
# At a shutdown all processes get SIGTERM, and a second one would interrupt the launcher's save. So a shim that has
# received SIGTERM leaves the launcher alone for this long.
SHUTDOWN_S = 120.0
_NO_FOLDER = "import sys; sys.path[:] = filter(None, sys.path)"
MAIN = f"{_NO_FOLDER}; from rdzv.node.ssh.shim import main; main()"
_LAUNCHER = f"{_NO_FOLDER}; del sys.argv[0]; import rdzv.run as it; sys.exit(it.main())"


def socket_prefix() -> str:
    """Return how the abstract sockets of this user's shims begin."""
    return f"rdzv-shim-{os.getuid()}-"


def socket_name(job: CommandJob, node_name: str) -> str:
    return socket_prefix() + hashlib.sha256(os.fsencode(f"{job.key} {node_name}")).hexdigest()[:32]


def is_own_user(peer: socket.socket) -> bool:
    """Return whether the other end belongs to this user. An abstract socket has no permissions."""
    _, uid, _ = struct.unpack("iII", peer.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    return bool(uid == os.getuid())


def main() -> NoReturn:
    """Run the `ShimTask` on stdin. The argument is the descriptor of the listening socket."""
    # systemd ends a session with SIGTERM and SIGHUP at once. The launcher and its workers inherit this.
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    launch = msgspec.convert(json.load(sys.stdin), ShimTask)
    aio.run(_run(launch, socket.socket(fileno=int(sys.argv[1]))))


async def _run(launch: ShimTask, listener: socket.socket) -> NoReturn:
    await Shim(launch).run(listener)


class Shim:
    def __init__(self, launch: ShimTask) -> None:
        self._launch = launch
        self._files = HostFiles(launch.job, launch.node_name)
        self._loop = asyncio.get_running_loop()
        self._log = BoundedLog(self._files, self._lacks_log) if launch.job.place else None
        self._followers: set[asyncio.StreamWriter] = set()
        self._backlog = Backlog(keeps_all=not launch.job.place)
        self._changed = asyncio.Event()  # the backlog may have room, or a follower has left
        self._end = b""  # the line with the launcher's end
        self._is_collected = False
        self._ordered_at = time.monotonic()
        self._was_followed = asyncio.Event()
        self._last_kinds: set[LineKind] = set()
        self._is_shutdown = False
        self._why = ""

    async def run(self, listener: socket.socket) -> NoReturn:
        self._loop.add_signal_handler(signal.SIGTERM, self._shuts_down)
        self._files.forget_end()
        self._launcher = launcher = await asyncio.create_subprocess_exec(
            *(sys.executable, "-c", _LAUNCHER, "rdzvrun", *self._launch.argv),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT if self._launch.is_merged else asyncio.subprocess.PIPE,
            env={**os.environ, marks.VARIABLE: str(self._launch.hosts)},
            preexec_fn=partial(prctl, SET_PDEATHSIG, signal.SIGTERM),
            start_new_session=True,
        )
        self._server = await asyncio.start_unix_server(self._serve, sock=listener)
        pipes = {1: launcher.stdout, 2: launcher.stderr}
        copying = [asyncio.create_task(self._copy(pipe, fd)) for fd, pipe in pipes.items() if pipe is not None]
        watching = asyncio.create_task(self._watch_daemon())
        while launcher.returncode is None:  # `wait` would also wait for the pipes
            await asyncio.wait(copying, timeout=LOOK_S)
            await asyncio.sleep(LOOK_S / 10)
        self._changed.set()
        await asyncio.wait(copying, timeout=OUTPUT_S)
        await self._finish(launcher.returncode, watching)
        os._exit(0)

    async def _finish(self, code: int, watching: asyncio.Task[None]) -> None:
        """Store the end of the launcher, and send it for as long as a command may take it."""
        with contextlib.suppress(TimeoutError):  # the tether that has started it may not have connected yet
            await aio.wait_for(self._was_followed.wait(), CONNECT_S)
        if self._log is not None:
            self._log.close()
            await asyncio.sleep(0)  # for its warning
        ended = LauncherEnd(
            job=self._launch.job,
            code=code,
            unix_s=time.time(),
            is_outcome=LineKind.OUTCOME in self._last_kinds,
            is_bad_host=LineKind.BAD_HOST in self._last_kinds,
            is_shutdown=self._is_shutdown,
            why=self._why,
            program=self._launch.program,
            was_collected=self._is_followed(),  # ahead of time, because the next command may come at once
        )
        is_lasting = bool(self._launch.job.place)
        may_be_asked = not self._is_followed() and not ended.is_outcome and self._why != course.COMMAND_IS_GONE
        if is_lasting or may_be_asked:
            self._store(ended)
        if is_lasting:
            self._server.close()
        self._end = encode(ended)
        for follower in self._followers:
            follower.write(self._end)
        while self._is_followed() or not (is_lasting or self._is_collected or self._is_shutdown or watching.done()):
            self._changed.clear()
            with contextlib.suppress(TimeoutError):
                await aio.wait_for(self._changed.wait(), LOOK_S)
        if is_lasting and ended.was_collected != self._is_collected:
            self._store(replace(ended, was_collected=self._is_collected))
        elif self._is_collected and not is_lasting:
            self._files.forget_end()

    def _store(self, ended: LauncherEnd) -> None:
        try:
            self._files.write_end(ended)
        except OSError as error:
            text = f"this host cannot record the end of the job in {self._files.record}: {error.strerror}"
            self._publish(Marked(text, is_warning=True))

    def _lacks_log(self, why: str) -> None:
        line = Marked(f"this host cannot keep its log {self._files.log}: {why}", is_warning=True)
        self._loop.call_soon_threadsafe(self._publish, line)

    def _is_followed(self) -> bool:
        return bool(self._followers) and time.monotonic() < self._ordered_at + SILENT_S

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve one tether. It follows from its first order on."""
        with contextlib.closing(writer), contextlib.suppress(OSError, ValueError):
            if not is_own_user(writer.get_extra_info("socket")):
                return
            launch, launcher = self._launch, self._launcher
            folder = launch.folder if launcher.returncode is None else ""
            writer.write(encode(Running(job=launch.job, node_name=launch.node_name, pid=launcher.pid, folder=folder)))
            try:
                async for line in reader:
                    self._obey(order_of(line))
                    if writer not in self._followers:
                        self._followers.add(writer)
                        self._was_followed.set()
                        writer.write(self._backlog.lines() + self._end)
            finally:
                self._followers.discard(writer)
                self._changed.set()

    def _obey(self, order: LinkCommand) -> None:
        self._ordered_at = time.monotonic()
        if order.receipt is not None and order.receipt.pid == self._launcher.pid:
            self._backlog.confirm(order.receipt.number)
            self._is_collected |= order.receipt.has_end
            self._changed.set()
        if order.signal:
            self._signal(order.signal)

    async def _copy(self, pipe: asyncio.StreamReader, fd: int) -> None:
        splitter = Splitter()
        async for data in _whole_lines(pipe):
            for piece in splitter.feed(data):
                self._publish(piece, fd)
            while self._backlog.is_full and self._launcher.returncode is None:
                self._changed.clear()
                await self._changed.wait()
        if splitter.held:
            self._publish(splitter.held, fd)

    def _publish(self, piece: Marked | bytes, fd: int = 2) -> None:
        if isinstance(piece, Marked):
            self._last_kinds.add(piece.kind)
        if self._log is not None:
            self._log.put(piece if isinstance(piece, bytes) else _for_log(piece))
        line = self._backlog.add(WorkerBytes(fd, piece.decode("latin-1")) if isinstance(piece, bytes) else piece)
        for follower in self._followers:
            if follower.transport.get_write_buffer_size() <= BEHIND_BYTES:
                follower.write(line)

    async def _watch_daemon(self) -> None:
        """End the launcher when the command and its daemon are gone."""
        if self._launch.daemon is None:
            return
        answered_at = time.monotonic()
        while True:
            await asyncio.sleep(LOOK_S)
            reply = "answers" if self._is_followed() else await _probe(*self._launch.daemon)
            if reply == "answers":
                answered_at = time.monotonic()
            why = course.why_to_leave(reply, time.monotonic() - answered_at, self._launch.patience_s)
            if why and not self._is_shutdown:
                self._end_launcher(why)
                return

    def _shuts_down(self) -> None:
        self._is_shutdown = True
        why = f"its shim got SIGTERM {SHUTDOWN_S:g} s ago"
        self._loop.call_later(SHUTDOWN_S, self._end_launcher, why)

    def _end_launcher(self, why: str) -> None:
        self._why = why
        self._publish(Marked(f"the launcher is ended, because {why}", is_warning=True))
        self._signal(signal.SIGTERM)

    def _signal(self, number: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            self._launcher.send_signal(number)


async def _probe(address: str, port: int) -> course.Reply:
    try:
        _, writer = await aio.wait_for(asyncio.open_connection(address, port), CONNECT_S)
    except ConnectionRefusedError:
        return "refuses"
    except (OSError, TimeoutError):
        return "is silent"
    writer.close()
    return "answers"


async def _whole_lines(pipe: asyncio.StreamReader) -> AsyncIterator[bytes]:
    """Yield pieces that end with a line, unless it is a bar, very long, or left open. The command would break any other
    for the lines of the next host."""
    rest = b""
    while True:
        try:
            async with aio.timeout(LOOK_S if rest else None):
                data = await pipe.read(CHUNK_BYTES)
        except TimeoutError:
            data, rest = rest, b""
            yield data
            continue
        if not data:
            yield rest
            return
        lines, end, rest = (rest + data).rpartition(b"\n")
        if b"\r" in rest or len(rest) >= CHUNK_BYTES:
            end, rest = end + rest, b""
        yield lines + end


def _for_log(line: Marked) -> bytes:
    warning = "warning: " if line.is_warning else ""
    return f"{time.strftime('%Y-%m-%d %H:%M:%S')} {warning}{line.text}\n".encode(errors="backslashreplace")
