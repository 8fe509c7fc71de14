"""The shim is the parent of a host's launcher. It outlives the ssh connection, so that a later one finds the launcher.

It always reads the launcher's output, and sends it to the tethers that follow. Its socket also reserves the node: two
launchers would use the same GPUs.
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
from collections import deque
from functools import partial
from typing import NoReturn

import msgspec

from rdzv.bare.prctl import SET_PDEATHSIG, prctl
from rdzv.node.agent.line_kinds import LineKind
from rdzv.node.output import marks
from rdzv.node.output.marks import Marked, Splitter
from rdzv.node.ssh import course
from rdzv.node.ssh.host_files import BoundedLog, HostFiles
from rdzv.node.ssh.protocol import SILENT_S, Ended, Identity, Launch, Output, Running, encode, order_of
from rendezvousd.common import aio

CHUNK_BYTES = 64 << 10
BEHIND_BYTES = 16 << 20  # of output that a follower has not read. It misses what comes beyond that
MISSED_BYTES = 256 << 10  # of the last output without a follower, for the next one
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


def socket_name(job: Identity, node_name: str) -> str:
    return socket_prefix() + hashlib.sha256(os.fsencode(f"{job.key} {node_name}")).hexdigest()[:32]


def is_own_user(peer: socket.socket) -> bool:
    """Return whether the other end belongs to this user. An abstract socket has no permissions."""
    _, uid, _ = struct.unpack("iII", peer.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    return bool(uid == os.getuid())


def main() -> NoReturn:
    """Run the `Launch` on stdin. The argument is the descriptor of the listening socket."""
    # systemd ends a session with SIGTERM and SIGHUP at once. The launcher and its workers inherit this.
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    launch = msgspec.convert(json.load(sys.stdin), Launch)
    aio.run(Shim(launch).run(socket.socket(fileno=int(sys.argv[1]))))


class Shim:
    def __init__(self, launch: Launch) -> None:
        self._launch = launch
        self._files = HostFiles(launch.job, launch.node_name)
        self._log = BoundedLog(self._files) if launch.job.place else None
        self._followers: dict[asyncio.StreamWriter, bool] = {}  # whether each one misses output now
        self._missed: deque[bytes] = deque()
        self._missed_bytes = 0
        self._ordered_at = time.monotonic()
        self._was_followed = asyncio.Event()
        self._last_kinds: set[LineKind] = set()
        self._is_shutdown = False
        self._why = ""

    async def run(self, listener: socket.socket) -> NoReturn:
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, self._shuts_down)
        self._files.forget_end()
        self._launcher = launcher = await asyncio.create_subprocess_exec(
            *(sys.executable, "-c", _LAUNCHER, "rdzvrun", *self._launch.argv),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT if self._launch.is_merged else asyncio.subprocess.PIPE,
            env={**os.environ, marks.VARIABLE: "1"},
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
        watching.cancel()
        await asyncio.wait(copying, timeout=OUTPUT_S)
        await self._finish(launcher.returncode)
        os._exit(0)

    async def _finish(self, code: int) -> None:
        """Store and send the end of the launcher."""
        with contextlib.suppress(TimeoutError):  # the tether that has started it may not have connected yet
            await aio.wait_for(self._was_followed.wait(), CONNECT_S)
        ended = Ended(
            job=self._launch.job,
            code=code,
            unix_s=time.time(),
            is_outcome=LineKind.OUTCOME in self._last_kinds,
            is_bad_host=LineKind.BAD_HOST in self._last_kinds,
            is_shutdown=self._is_shutdown,
            why=self._why,
        )
        may_be_asked = not self._is_followed() and not ended.is_outcome and self._why != course.COMMAND_IS_GONE
        if self._launch.job.place or may_be_asked:
            with contextlib.suppress(OSError):
                self._files.write_end(ended)
        self._server.close()
        await asyncio.gather(*(_send_last(follower, encode(ended)) for follower in self._followers))
        if self._log is not None:
            self._log.close()

    def _is_followed(self) -> bool:
        return bool(self._followers) and time.monotonic() < self._ordered_at + SILENT_S

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve one tether. It follows from its first order on."""
        with contextlib.closing(writer), contextlib.suppress(OSError, ValueError):
            if not is_own_user(writer.get_extra_info("socket")):
                return
            writer.write(
                encode(Running(job=self._launch.job, node_name=self._launch.node_name, pid=self._launcher.pid))
            )
            try:
                async for line in reader:
                    self._ordered_at = time.monotonic()
                    if writer not in self._followers:
                        self._add_follower(writer)
                    if number := order_of(line).signal:
                        self._signal(number)
            finally:
                self._followers.pop(writer, None)

    def _add_follower(self, writer: asyncio.StreamWriter) -> None:
        self._followers[writer] = False
        self._was_followed.set()
        writer.write(b"".join(self._missed))
        self._missed.clear()
        self._missed_bytes = 0

    async def _copy(self, pipe: asyncio.StreamReader, fd: int) -> None:
        splitter = Splitter()
        while data := await pipe.read(CHUNK_BYTES):
            for piece in splitter.feed(data):
                self._publish(piece, fd)
        if splitter.held:
            self._publish(splitter.held, fd)

    def _publish(self, piece: Marked | bytes, fd: int = 2) -> None:
        if isinstance(piece, Marked):
            self._last_kinds.add(piece.kind)
        if self._log is not None:
            self._log.put(piece if isinstance(piece, bytes) else _for_log(piece))
        data = encode(Output(fd, piece.decode("latin-1")) if isinstance(piece, bytes) else piece)
        for follower, was_behind in self._followers.items():
            is_behind = self._followers[follower] = follower.transport.get_write_buffer_size() > BEHIND_BYTES
            if not is_behind:
                follower.write(data)
            elif not was_behind:
                follower.write(encode(Marked("output is dropped here: the connection is too slow", is_warning=True)))
        if not self._is_followed():
            self._missed.append(data)
            self._missed_bytes += len(data)
            while self._missed_bytes > MISSED_BYTES:
                self._missed_bytes -= len(self._missed.popleft())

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
        asyncio.get_running_loop().call_later(SHUTDOWN_S, self._end_launcher, why)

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


async def _send_last(follower: asyncio.StreamWriter, data: bytes) -> None:
    """Return when the follower has all output, or has read none for OUTPUT_S."""
    follower.write(data)
    left, read_at = 0, time.monotonic()
    while (size := follower.transport.get_write_buffer_size()) and time.monotonic() < read_at + OUTPUT_S:
        if size != left:
            left, read_at = size, time.monotonic()
        await asyncio.sleep(LOOK_S / 10)


def _for_log(line: Marked) -> bytes:
    warning = "warning: " if line.is_warning else ""
    return f"{time.strftime('%Y-%m-%d %H:%M:%S')} {warning}{line.text}\n".encode(errors="backslashreplace")
