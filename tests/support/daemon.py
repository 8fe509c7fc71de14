"""A real daemon process on a free loopback port, for tests."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from multiprocessing.connection import Connection, Pipe
from pathlib import Path

from tests.support.forked import Forked
from tests.support.forked_daemon import fork_daemon
from tests.support.ports import free_port
from tests.support.slow import HUNT

LONG_NODE_LEASE = "--lease-intervals=120"  # a test's nodes send no heartbeats while the test does something else
LONG_LEADER_LEASE = "--leader-ttl=20"  # with the default of 2 s, a daemon can lose the lead on a busy machine


@dataclass
class DaemonProcess:
    process: subprocess.Popen[bytes] | Forked
    endpoint: str
    log: Path

    @property
    def port(self) -> int:
        return int(self.endpoint.rpartition(":")[2])

    def send(self, number: signal.Signals) -> None:
        self.process.send_signal(number)

    def text(self) -> str:
        return self.log.read_text()


def _start(arguments: list[str], log: Path, ready: Connection) -> subprocess.Popen[bytes]:
    command = [sys.executable, "-m", "rendezvousd", *arguments, "--ready-fd", str(ready.fileno())]
    with log.open("wb") as out:
        return subprocess.Popen(command, stdout=out, stderr=out, stdin=subprocess.DEVNULL, pass_fds=(ready.fileno(),))


@contextlib.contextmanager
def daemon(
    directory: Path, *options: str, listen: str = "", forked: bool = not HUNT, long_leases: bool = True
) -> Iterator[DaemonProcess]:
    """Run `rendezvousd` in this scope. It serves when the scope begins. By default it listens on a port that stays free
    when it ends, because another daemon may follow it there. `forked`: False if Python's start or exit matters.
    `long_leases`: False if the test is about the default leases. An option overrides a long lease."""
    listen = listen or f"127.0.0.1:{free_port()}"
    log = directory / f"daemon-{os.urandom(3).hex()}.log"
    arguments = ["--listen", listen]
    if long_leases:
        arguments.append(LONG_NODE_LEASE)
    if long_leases and "--backend=etcd" in options:
        arguments.append(LONG_LEADER_LEASE)
    arguments += options
    if not listen.startswith(("127.", "localhost")) and "--secure" not in options:
        arguments.append("--insecure")
    reader, writer = Pipe(duplex=False)
    with writer:
        process = (fork_daemon if forked else _start)(arguments, log, writer)
    try:
        with reader, open(reader.fileno(), closefd=False) as ready:
            endpoint = ready.readline().strip()
        assert endpoint, f"the daemon did not start: {log.read_text()}"
        yield DaemonProcess(process, endpoint, log)
    finally:
        process.send_signal(signal.SIGCONT)
        process.terminate()
        try:
            process.wait(20)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
            raise
