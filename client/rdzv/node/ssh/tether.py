"""The tether runs on each host, at the other end of ssh. It ties the host's launcher to the command.

Its input ends when the command dies, and is silent when the network is cut. Its output may block for as long, so only
threads write to it while a launcher runs.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import json
import math
import os
import queue
import shutil
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import IO, Any, NoReturn

from rdzv.bare.prctl import SET_PDEATHSIG, prctl
from rdzv.net import credentials
from rdzv.net.endpoints import Endpoint
from rdzv.node.cli.devices import BrokenHost
from rdzv.node.cli.options import UsageError, parse
from rdzv.node.cli.scheduler import scheduler_job
from rdzv.node.processes import interpreter
from rdzv.node.ssh.protocol import BEAT_S, Notice, Order, Request, encode

CONNECT_S = 5.0  # to the daemon
CHUNK_BYTES = 64 << 10
OUTPUT_S = 10.0  # for the last output after the launcher's end; a process that cannot be killed may keep the pipe open
LOOK_S = 0.2
# At a shutdown all processes get SIGTERM, and a second one would interrupt the launcher's save. So a tether that has
# received SIGTERM leaves the launcher alone for this long.
SHUTDOWN_S = 120.0
_LAUNCHER = (
    "import sys; sys.path[:] = filter(None, sys.path); del sys.argv[0]; import rdzv.run as it; sys.exit(it.main())"
)


def main(fields: dict[str, Any]) -> NoReturn:
    tether = Tether(Request(**fields))
    try:
        tether.run()
    except Exception:  # noqa: BLE001  it is printed, and the interpreter must not wait for the thread that reads stdin
        sys.excepthook(*sys.exc_info())
    os._exit(0)


class Tether:
    def __init__(self, request: Request) -> None:
        self._request = request
        self._orders: queue.SimpleQueue[Order | None] = queue.SimpleQueue()  # None: the launcher has to leave
        self._sending = threading.Lock()
        self._launcher: subprocess.Popen[bytes] | None = None
        self._shutdown_at = -math.inf

    def run(self) -> None:
        """Check this host, and follow the orders until the link ends. Return after the launcher."""
        _start_thread(self._read_orders)
        _start_thread(self._beat)
        verdict = check(self._request)
        self._send(verdict)
        if verdict.kind != "ready":
            return
        signal.signal(signal.SIGHUP, lambda *_: self._orders.put(None))
        signal.signal(signal.SIGTERM, self._shuts_down)
        with _only_tether(self._request):
            with contextlib.suppress(queue.Empty):
                while (order := self._orders.get(timeout=self._request.patience_s)) is not None:
                    if order.start:
                        self._start(order.start)
                    if order.signal and self._launcher is not None:
                        self._launcher.send_signal(order.signal)
            self._end_launcher()

    def _shuts_down(self, *_: object) -> None:
        self._shutdown_at = time.monotonic()
        self._orders.put(None)

    def _end_launcher(self) -> None:
        if self._launcher is None:
            return
        time.sleep(LOOK_S)  # at a shutdown, sshd may end before this process gets its signal
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._launcher.wait(max(0.0, self._shutdown_at + SHUTDOWN_S - time.monotonic()))
        self._launcher.terminate()
        self._launcher.wait()
        self._relaying.join(OUTPUT_S)

    def _start(self, options: list[str]) -> None:
        if scheduler_job(os.environ):  # Slurm can adopt an ssh session, and its job id would become the run id
            options = [*options, f"--rdzv-id={self._request.run_id}"]
        self._launcher = subprocess.Popen(
            [sys.executable, "-c", _LAUNCHER, "rdzvrun", *options, *self._request.argv],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT if self._request.is_merged else subprocess.PIPE,
            preexec_fn=partial(prctl, SET_PDEATHSIG, signal.SIGTERM),
            start_new_session=True,
        )
        self._relaying = _start_thread(partial(self._relay, self._launcher))

    def _relay(self, launcher: subprocess.Popen[bytes]) -> None:
        """Send the launcher's output, and then its exit code."""
        pipes = {1: launcher.stdout, 2: launcher.stderr}
        copying = [_start_thread(partial(self._copy, pipe, fd)) for fd, pipe in pipes.items() if pipe is not None]
        code = launcher.wait()
        for thread in copying:
            thread.join(OUTPUT_S)
        self._send(Notice("exit", number=code))

    def _copy(self, pipe: IO[bytes], fd: int) -> None:
        while data := os.read(pipe.fileno(), CHUNK_BYTES):
            self._send(Notice("output", data.decode("latin-1"), fd))

    def _read_orders(self) -> None:
        try:
            for line in sys.stdin.buffer:
                self._orders.put(Order(**json.loads(line)))
        finally:
            self._orders.put(None)

    def _beat(self) -> None:
        while True:
            time.sleep(BEAT_S)
            self._send(Notice("beat"))

    def _send(self, notice: Notice) -> None:
        with self._sending, contextlib.suppress(OSError):  # the link has ended, which the input shows too
            sys.stdout.buffer.write(encode(notice))
            sys.stdout.buffer.flush()


def check(request: Request) -> Notice:
    """Enter the folder and the environment of the job. Return whether a launcher can run here, and reach the daemon."""
    try:
        os.chdir(request.folder)
    except OSError as error:
        return Notice("unfit", f"cannot enter the folder {request.folder}: {error.strerror}")
    for name in [name for name in os.environ if name.startswith("PET_") or name in credentials.CONF.values()]:
        del os.environ[name]  # the command has all options
    os.environ.update(request.variables, PWD=request.folder)
    if request.programs:
        os.environ["PATH"] = os.pathsep.join((request.programs, os.environ.get("PATH", os.defpath)))
    try:
        options = parse([f"--rdzv-endpoint={Endpoint(request.address, request.port)}", *request.argv], os.environ)
    except (UsageError, BrokenHost) as error:
        return Notice("unfit", str(error))
    if problem := interpreter.problem(options, os.environ):
        return Notice("unfit", problem)
    if options.no_python and not shutil.which(options.training_script):
        return Notice("unfit", f"no program {options.training_script}")
    return _find_daemon(request)


def _find_daemon(request: Request) -> Notice:
    """Try the address from which ssh has connected, unless that is a jump host or a gateway."""
    client = os.environ.get("SSH_CONNECTION", "").partition(" ")[0]
    addresses = [client, request.address] if client in request.addresses else [request.address]
    why = ""
    for address in addresses:
        try:
            socket.create_connection((address, request.port), CONNECT_S).close()
        except OSError as error:
            why = f"{Endpoint(address, request.port)}: {error.strerror or 'no answer'}"
        else:
            return Notice("ready", address)
    cure = "give this machine's address with --local-addr, and an open port with --master-port"
    return Notice("cut off", f"cannot reach the daemon of this command at {why}; {cure}")


def _only_tether(request: Request) -> socket.socket:
    """Return a socket that reserves this node. First end its earlier tether, which may not know that its link is lost.
    Two launchers would use the same GPUs."""
    name = (
        f"\0rdzv-tether-{hashlib.sha256(f'{request.port} {request.run_id} {request.node_name}'.encode()).hexdigest()}"
    )
    claim = socket.socket(socket.AF_UNIX)
    while True:
        try:
            claim.bind(name)
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
        else:
            claim.listen()
            return claim
        with socket.socket(socket.AF_UNIX) as probe, contextlib.suppress(OSError):
            probe.settimeout(LOOK_S)
            probe.connect(name)
            pid, uid, _ = struct.unpack("iII", probe.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
            if pid and uid == os.getuid():
                os.kill(pid, signal.SIGHUP)
        time.sleep(LOOK_S)


def _start_thread(target: Callable[[], None]) -> threading.Thread:
    thread = threading.Thread(target=target, daemon=True)
    thread.start()
    return thread
