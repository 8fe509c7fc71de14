"""Run the daemon connection in a separate process, so that torchrun's process does not have gRPC.

Programs that launch from Python may fork their workers (`start_method="fork"`). A fork of a process that runs gRPC
sometimes crashes, and gRPC does not work in the child. So only the other process imports gRPC.

The two processes exchange frames over a socket: a length, and a pickled tuple whose first item is its type. To the
other process: start (with its arguments), report, flush, end. From it: desired_state, away, later_round, refused,
flushed, and news, warning and cannot_host from the daemon that it may host.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import pickle
import signal
import socket
import struct
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any

from rdzv.net.channels import RESOLVER
from rdzv.net.run_blocking import run_blocking
from rdzv.node.agent.model import DesiredState, NodeReport
from rdzv.node.cli.node_options import NodeOptions
from rdzv.node.connection.convert import LauncherIdentity, with_own_run_id
from rdzv.node.hosting.host import HostingPolicy, make_host
from rdzv.node.hosting.host_rule import HostingError
from rdzv.node.hosting.hosting import HostPlan
from rdzv.node.hosting.moving import Meeting, watch_leader
from rdzv.node.hosting.own_daemon import END_S, DaemonCommand, NotServing, Warnings
from rdzv.node.hosting.record import daemon_environ
from rendezvousd.common import aio

if TYPE_CHECKING:
    from rdzv.node.connection.session import Session

_LENGTH = struct.Struct("!I")
PARENT_S = 0.5  # interval to check that the parent process is alive
RESTART_S = 5.0  # a process that lived this long is replaced at once when it dies
STREAMS_MAX = 1 << 20  # streams of one process, so that the next process uses greater numbers
# The new process uses this process's sys.path, so it finds the same modules.
_CODE = "import sys; sys.path[:] = sys.argv[3:]; from rdzv.torchrun.session_process import main; main()"


@dataclass(frozen=True, slots=True)
class ProxiedNode:
    """The node that the other process connects to a daemon, and may host one for."""

    options: NodeOptions
    identity: LauncherIdentity
    began_at: float
    host: HostPlan | None  # when this node hosts the daemon
    meeting: Meeting | None


class SessionProcess:
    """A proxy for rdzv.node.connection.session.Session. The callbacks are called from the loop that runs `run`."""

    def __init__(
        self,
        member: ProxiedNode,
        report: NodeReport,
        *,
        on_desired_state: Callable[[DesiredState], None],
        on_away: Callable[[str], None],
        on_refused: Callable[[str], None],
        on_host: Callable[[str, str], None],
        on_later_round: Callable[[int], None],
    ) -> None:
        """`on_host` is called with what happens to a hosted daemon: "news", "warning" or "cannot_host", and a text."""
        self._member = member
        self._on_host, self._on_later_round = on_host, on_later_round
        self._environ = dict(os.environ)  # before the variables of workers are set, which have another token
        self._report = report
        self._on_desired_state, self._on_away, self._on_refused = on_desired_state, on_away, on_refused
        self._writer: asyncio.StreamWriter | None = None
        self._flushes: dict[int, asyncio.Future[bool]] = {}
        self._flushed = 0

    def send(self, report: NodeReport, *, at_once: bool = True) -> None:
        """Send this report to the daemon, at once or with the next heartbeat."""
        self._report = report
        self._post("report", report, at_once)

    async def flush(self, within_s: float) -> bool:
        """Return whether the daemon acknowledges the latest report within `within_s`."""
        if self._writer is None:
            return False
        self._flushed += 1
        done: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._flushes[self._flushed] = done
        self._post("flush", self._flushed, within_s)
        try:
            async with aio.timeout(within_s):
                return await done
        except TimeoutError:
            return False
        finally:
            self._flushes.pop(self._flushed, None)

    async def run(self) -> None:
        """Keep a connection to a daemon until cancelled, or refused by a daemon."""
        streams, loop = 0, asyncio.get_running_loop()
        while True:
            began_at = loop.time()
            if not await self._serve(streams):
                return
            streams += STREAMS_MAX
            self._on_away("the process with the daemon connection has ended")
            if loop.time() < began_at + RESTART_S:  # it may fail at each start
                await asyncio.sleep(RESTART_S)

    async def _serve(self, streams_before: int) -> bool:
        """Serve one such process until it ends. Return whether it must be replaced."""
        process, ours = _spawn(self._environ)
        try:
            reader, self._writer = await asyncio.open_connection(sock=ours)
            self._post("start", self._member, self._report, streams_before)
            while (message := await _read(reader)) is not None:
                match message:
                    case ("desired_state", desired_state):
                        self._keep_run_id(desired_state.run_id)
                        self._on_desired_state(desired_state)
                    case ("away", text):
                        self._on_away(text)
                    case ("later_round", number):
                        self._on_later_round(number)
                    case ("refused", text):
                        self._on_refused(text)
                        return False
                    case ("news" | "warning" | "cannot_host" as what, text):
                        self._on_host(what, text)
                    case ("flushed", number, acknowledged):
                        if (done := self._flushes.get(number)) is not None and not done.done():
                            done.set_result(acknowledged)
                    case unknown:
                        raise ValueError(f"unknown message from the daemon connection: {unknown!r}")
            return True
        finally:
            await self._end(process)

    def _keep_run_id(self, run_id: str) -> None:
        """Let the next process continue under the command's own run id, if this one has changed to it."""
        if run_id and run_id == self._member.identity.spec.command.own_run_id:
            self._member = replace(self._member, identity=with_own_run_id(self._member.identity))

    async def _end(self, process: subprocess.Popen[bytes]) -> None:
        """End the process. If it hosts the daemon, the other nodes receive their last messages before."""
        self._post("end")
        if self._member.host is not None or self._member.meeting is not None:
            with contextlib.suppress(TimeoutError):
                await run_blocking(process.wait, within_s=END_S)
        if self._writer is not None:
            self._writer.close()
            self._writer = None
        process.kill()
        process.wait()

    def _post(self, *message: object) -> None:
        if self._writer is not None:
            self._writer.write(_frame(message))


def _spawn(environ: Mapping[str, str]) -> tuple[subprocess.Popen[bytes], socket.socket]:
    ours, theirs = socket.socketpair()
    with theirs:
        arguments = [str(theirs.fileno()), str(os.getpid()), *sys.path]
        # otherwise gRPC logs every connection that is closed
        environment = {"GRPC_VERBOSITY": "ERROR", RESOLVER[0]: RESOLVER[1], **environ}
        process = subprocess.Popen(
            [sys.executable, "-c", _CODE, *arguments],
            stdin=subprocess.DEVNULL,
            pass_fds=[theirs.fileno()],
            env=environment,
            start_new_session=True,
        )
    ours.setblocking(False)
    return process, ours


def _frame(message: tuple[object, ...]) -> bytes:
    data = pickle.dumps(message)
    return _LENGTH.pack(len(data)) + data


async def _read(reader: asyncio.StreamReader) -> tuple[Any, ...] | None:
    """Return the next message; None: the socket is closed."""
    try:
        (length,) = _LENGTH.unpack(await reader.readexactly(_LENGTH.size))
        message: tuple[Any, ...] = pickle.loads(await reader.readexactly(length))
    except (asyncio.IncompleteReadError, ConnectionError):
        return None
    return message


# ------------------------------------------------------------------------------------------------ the other process


def main() -> None:
    """Run the daemon connection for the parent process, until that process ends."""
    from rdzv.bare.signal_state import ignore_signals

    ignore_signals()  # signals are meant for torchrun: this process must still report that its workers have stopped
    aio.run(_main(socket.socket(fileno=int(sys.argv[1])), int(sys.argv[2])))


async def _main(sock: socket.socket, parent: int) -> None:
    # Forked workers also hold the other end of the socket, so it may stay open after the parent's end.
    serving = asyncio.create_task(_serve_parent(sock))
    await asyncio.wait({serving, asyncio.create_task(_end_of(parent))}, return_when=asyncio.FIRST_COMPLETED)
    if serving.done():
        serving.result()
    os.kill(os.getpid(), signal.SIGKILL)  # nothing to save, and gRPC is slow to shut down


async def _end_of(parent: int) -> None:
    """Return when the parent process has ended. Some kernels have no pidfds, and some containers forbid them."""
    while os.getppid() == parent:  # noqa: ASYNC110
        await asyncio.sleep(PARENT_S)


async def _serve_parent(sock: socket.socket) -> None:
    from rdzv.node.connection.session import Session

    sock.setblocking(False)
    reader, writer = await asyncio.open_connection(sock=sock)

    def post(*message: object) -> None:
        writer.write(_frame(message))

    first = await _read(reader)
    if first is None:
        return
    member: ProxiedNode
    _, member, report, streams_before = first
    log, news = Warnings(partial(post, "warning")).put, partial(post, "news")
    watch = watch_leader(member.meeting, partial(post, "later_round"))

    def answered(desired_state: DesiredState) -> None:
        if host is not None:
            host.served_by(desired_state.hosted_by)
        post("desired_state", desired_state)

    session = Session(
        member.options.endpoints,
        member.identity,
        report,
        began_at=member.began_at,
        on_desired_state=answered,
        on_away=lambda text: post("away", text),
        on_refused=lambda text: post("refused", text),
        local_addr=member.options.local_addr,
        retry_max_s=member.options.rdzv_conf.retry_max_s,
        streams_before=streams_before,
        watch=watch,
    )
    running = [asyncio.create_task(session.run())]
    start = partial(_start_daemon, member.options)
    host = make_host(member.host, member.meeting, watch, start, log=log, news=news, serves=session.retry)
    if host is not None:
        running.append(asyncio.create_task(_host(host, post)))
    await _execute(reader, session, running, post)
    if host is not None:
        running[0].cancel()
        await asyncio.wait(running[:1])
        await host.end()
    with contextlib.suppress(ConnectionError):
        await writer.drain()


async def _execute(
    reader: asyncio.StreamReader, session: Session, running: Sequence[asyncio.Task[None]], post: Callable[..., None]
) -> None:
    """Execute the requests of the parent process until it wants this one to end."""
    flushing = set()
    while (message := await _read(reader)) is not None:
        match message:
            case ("end",):
                return
            case ("report", report, at_once):
                session.send(report, at_once=at_once)
            case ("flush", number, within_s):

                async def flush(number: int = number, within_s: float = within_s) -> None:
                    post("flushed", number, await session.flush(within_s))

                task = asyncio.create_task(flush())
                flushing.add(task)
                task.add_done_callback(flushing.discard)
            case unknown:
                raise ValueError(f"unknown request from torchrun: {unknown!r}")
        for task in running:
            if task.done() and not task.cancelled():
                task.result()  # raises if there is a bug


async def _host(host: HostingPolicy, post: Callable[..., None]) -> None:
    try:
        await host.run()
    except HostingError as error:
        post("cannot_host", str(error))


async def _start_daemon(options: NodeOptions, command: DaemonCommand, stderr: int, pass_fds: tuple[int, int]) -> None:
    """Start a daemon. It ignores the signals that this process ignores."""
    try:
        null = subprocess.DEVNULL
        await asyncio.create_subprocess_exec(
            *command(*pass_fds), stdin=null, stdout=null, stderr=stderr, pass_fds=pass_fds, env=daemon_environ(options)
        )
    except OSError as error:
        raise NotServing(f"cannot start a daemon: {error}") from error
