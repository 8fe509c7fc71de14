"""The tether runs on each host, at the other end of ssh. It checks the host, and connects the command to the shim of
the host's launcher. It ends with the link or with the launcher.

Its input is silent when the network is cut, and its output may block for as long. So only threads use them.
"""

from __future__ import annotations

import contextlib
import errno
import os
import queue
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any, BinaryIO, NoReturn

import msgspec
from msgspec.structs import replace

from rdzv.net.endpoints import Endpoint
from rdzv.node.cli.command import digest_of
from rdzv.node.schedulers.allocation import scheduler_job
from rdzv.node.ssh import host_check, shim
from rdzv.node.ssh.host_files import HostFiles
from rdzv.node.ssh.protocol import BEAT_S, Beat, HostFacts, LinkCommand, ShimTask, TetherTask, encode, order_of


def main(fields: dict[str, Any]) -> NoReturn:
    try:
        Tether(msgspec.convert(fields, TetherTask)).run()
    except Exception:  # noqa: BLE001  it is printed, and the interpreter must not wait for the thread that reads stdin
        sys.excepthook(*sys.exc_info())
    os._exit(0)


class Tether:
    def __init__(self, request: TetherTask) -> None:
        self._request = request
        self._orders: queue.SimpleQueue[LinkCommand | None] = (
            queue.SimpleQueue()
        )  # None: the link or the launcher has ended
        self._sending = threading.Lock()

    def run(self) -> None:
        """Check this host, and pass on the orders until the link or the launcher ends."""
        _start_thread(self._read_orders)
        _start_thread(self._beat)
        claim = _bind(f"rdzv-claim-{os.getuid()}-{digest_of(self._request.claim, self._request.node_name)}")
        verdict = host_check.check(self._request, has_claim=claim is not None)
        self._send(encode(verdict))
        if verdict.kind == "unfit":
            return
        for number in (signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, _outlast_shutdown)
        to_shim: socket.socket | None = None
        try:
            while (order := self._orders.get(timeout=self._request.patience_s)) is not None:
                if order.start is not None and to_shim is None:
                    if order.may_start:
                        self._start_shim(order, verdict.host)
                    if claim is not None:  # from now on, other commands find the shim
                        claim.close()
                    to_shim = host_check.connect(shim.socket_name(self._request.job, self._request.node_name))
                    if to_shim is None:
                        self._send_stored_end()
                        return
                    _start_thread(partial(self._relay, to_shim))
                if to_shim is not None:
                    with contextlib.suppress(OSError):  # the relay notices the end
                        to_shim.sendall(encode(order))
        except queue.Empty:  # the command shows the last line as the reason
            sys.stderr.write(f"this command was silent for {self._request.patience_s:g} s (join_timeout)\n")
            sys.stderr.flush()

    def _send_stored_end(self) -> None:
        files = HostFiles(self._request.job, self._request.node_name)
        if (ended := files.read_end()) is None:
            sys.stderr.write("its launcher has ended, or another user has taken its socket\n")
            return
        with contextlib.suppress(OSError):  # the record is gone then, and no later command gets this result
            files.write_end(replace(ended, was_collected=True))
        self._send(encode(ended))

    def _start_shim(self, order: LinkCommand, host: HostFacts) -> None:
        """Start the launcher, unless the node has one."""
        request = self._request
        options = order.start or []
        if scheduler_job(os.environ) and not request.job.place:
            # Slurm can adopt an ssh session, and its job id would become the run id.
            options = [*options, f"--rdzv-id={request.job.run_id}"]
        if order.daemon is not None:
            options = [*options, f"--rdzv-endpoint={Endpoint(*order.daemon)}"]
        launch = ShimTask(
            job=request.job,
            node_name=request.node_name,
            folder=request.folder,
            program=host.program,
            argv=[*options, *request.argv],
            daemon=order.daemon,
            hosts=order.hosts,
            patience_s=request.patience_s,
            is_merged=request.is_merged,
        )
        if (listener := _bind(shim.socket_name(request.job, request.node_name))) is None:
            return
        with listener:
            listener.listen()
            self._shim = subprocess.Popen(
                [sys.executable, "-c", shim.MAIN, str(listener.fileno())],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,  # sshd ends a session when its pipes are closed
                stderr=subprocess.DEVNULL,
                pass_fds=[listener.fileno()],
                start_new_session=True,
            )
        assert self._shim.stdin is not None
        with self._shim.stdin:
            self._shim.stdin.write(encode(launch))

    def _relay(self, to_shim: socket.socket) -> None:
        """Send the shim's messages until it has ended, also if the last ones cannot be sent."""
        copying = _start_thread(partial(self._copy, to_shim.makefile("rb")))
        closed = select.poll()
        closed.register(to_shim, select.POLLRDHUP)
        closed.poll()
        copying.join(shim.OUTPUT_S)
        self._orders.put(None)

    def _copy(self, lines: BinaryIO) -> None:
        with contextlib.suppress(ConnectionResetError):  # it has ended before it read the last order
            for line in lines:
                self._send(line)

    def _read_orders(self) -> None:
        try:
            for line in sys.stdin.buffer:
                self._orders.put(order_of(line))
        finally:
            self._orders.put(None)

    def _beat(self) -> None:
        while True:
            time.sleep(BEAT_S)
            self._send(encode(Beat()))

    def _send(self, line: bytes) -> None:
        with self._sending, contextlib.suppress(OSError):  # the link has ended, which the input shows too
            sys.stdout.buffer.write(line)
            sys.stdout.buffer.flush()


def _bind(name: str) -> socket.socket | None:
    """Return a socket with this abstract name. None: another process has the name."""
    bound = socket.socket(socket.AF_UNIX)
    try:
        bound.bind(f"\0{name}")
    except OSError as error:
        bound.close()
        if error.errno != errno.EADDRINUSE:
            raise
        return None
    return bound


def _outlast_shutdown(*_: object) -> None:
    """Go on, so that the command gets the lines of the launcher's last save. The end of the link ends a tether."""


def _start_thread(target: Callable[[], None]) -> threading.Thread:
    thread = threading.Thread(target=target, daemon=True)
    thread.start()
    return thread
