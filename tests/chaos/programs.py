"""The processes of a run: daemons, etcd and launchers, each on its own host, and restarted when they have died."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import psutil

from tests.chaos.history import HistoryWriter
from tests.chaos.net import Host
from tests.support import etcd
from tests.support.paths import ROOT, python_path

DAEMON_PORT = 29400
ETCD_PORT, ETCD_PEER_PORT = 2379, 2380
ETCD_DATA = "etcd-data"  # in the directory of a run
READY_S = 60.0
TRAINING = Path(__file__).with_name("training.py")
SURVIVING = Path(__file__).with_name("surviving_training.py")  # with rdzv.rounds()
OWN_LINE = re.compile(r"\[[^]:\n]+\] (.*)")  # of the launcher itself; the prefix of a worker has a colon
BLOCKED = b"still blocked in a collective of a round that is over"  # a worker that does not survive


class NotReady(Exception):
    """A process of the run does not start."""


class Program:
    """One program on one host. `incarnation` counts its starts."""

    def __init__(self, name: str, host: Host, directory: Path, command: Sequence[str]) -> None:
        self.name = name
        self.host = host
        self.incarnation = 0
        self.process: subprocess.Popen[bytes] | None = None
        self.log = directory / f"{name}.log"
        self.command = list(command)
        self.env = {key: value for key, value in os.environ.items() if not key.startswith(("ETCD_", "PET_"))}

    def start(self) -> None:
        """Start it, or start it again."""
        self.incarnation += 1
        with self.log.open("ab") as log:
            log.write(f"---- start {self.incarnation} at {time.monotonic():.3f}\n".encode())
            log.flush()
            self.process = self._popen(log.fileno())

    def _popen(self, log_fd: int) -> subprocess.Popen[bytes]:
        return subprocess.Popen(
            self.host.inside(*self.command),
            stdin=subprocess.DEVNULL, stdout=log_fd, stderr=log_fd, cwd=ROOT, env=self.env, start_new_session=True,
        )  # fmt: skip

    @property
    def alive(self) -> bool:
        return self.process is not None and self.process.poll() is None

    @property
    def pid(self) -> int:
        assert self.process is not None
        return self.process.pid

    def send(self, number: int) -> None:
        assert self.process is not None
        self.process.send_signal(number)

    def kill(self) -> None:
        self.send(signal.SIGKILL)
        assert self.process is not None
        self.process.wait()

    def listens(self, port: int) -> bool:
        """Return whether it accepts connections."""

        def knock() -> bool:
            with socket.socket() as knocking:
                knocking.settimeout(1.0)
                return knocking.connect_ex((self.host.address, port)) == 0

        return self.host.do(knock)

    def await_port(self, port: int) -> None:
        """Wait until it accepts connections. Raises NotReady."""
        give_up_at = time.monotonic() + READY_S
        while not self.listens(port):
            if time.monotonic() > give_up_at or not self.alive:
                raise NotReady(f"{self.name}: {self.log.read_text()[-2000:]}")
            time.sleep(0.05)


def etcd_on(host: Host, directory: Path) -> Program:
    client = f"http://{host.address}:{ETCD_PORT}"
    peer = f"http://{host.address}:{ETCD_PEER_PORT}"
    return Program("etcd", host, directory, [
        str(etcd.binary()), "--name=m", f"--data-dir={directory / ETCD_DATA}",
        f"--listen-client-urls={client}", f"--advertise-client-urls={client}",
        f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}", f"--initial-cluster=m={peer}",
        *etcd.TICKS, *etcd.COMPACTION,
    ])  # fmt: skip


def daemon_on(host: Host, directory: Path, etcd_host: Host | None) -> Program:
    command = [sys.executable, "-m", "rendezvousd", f"--listen=0.0.0.0:{DAEMON_PORT}", "--insecure"]
    if etcd_host is None:
        command.append("--backend=memory")
    else:
        command += [
            "--backend=etcd",
            f"--etcd-endpoints={etcd_host.address}:{ETCD_PORT}",
            f"--advertise={host.address}:{DAEMON_PORT}",
        ]
    return Program(f"daemon-{host.name}", host, directory, command)


class ChaosLauncher(Program):
    """The launcher of one node. Its own lines go to the history, and its whole output goes to its log."""

    def __init__(
        self,
        host: Host,
        directory: Path,
        command: Sequence[str],
        files: Sequence[Path],
        *,
        script: Path = TRAINING,
        job: str = "",
    ) -> None:
        """Create it. `files`: the history, the directory of checkpoints, and the file that ends the training. `job`:
        not another one on the same host."""
        self.logs = directory / f"logs-{host.name}"
        self.logs.mkdir()
        command = [*command, str(script), *map(str, files)]
        super().__init__(host.name, host, directory, command)
        self._history = HistoryWriter(files[0])
        self.env |= {
            "CHAOS_JOB": job,
            "CHAOS_NODE": host.name,
            "GLOO_SOCKET_IFNAME": "eth0",
            "OMP_NUM_THREADS": "1",
            "PYTHONPATH": python_path(ROOT),
        }

    def start(self) -> None:
        self.env["CHAOS_LAUNCHER"] = str(self.incarnation + 1)
        super().start()

    def _popen(self, log_fd: int) -> subprocess.Popen[bytes]:
        process = subprocess.Popen(
            self.host.inside(*self.command),
            stdin=subprocess.DEVNULL, stdout=log_fd, stderr=subprocess.PIPE, cwd=ROOT, env=self.env,
            start_new_session=True,
        )  # fmt: skip
        number = self.incarnation
        self._history.write("launch", node=self.name, launcher=number, pid=process.pid)
        for each in (lambda: self._listen(process, number), lambda: self._await(process, number)):
            threading.Thread(target=each, name=f"{self.name}-{number}", daemon=True).start()
        return process

    def _listen(self, process: subprocess.Popen[bytes], number: int) -> None:
        assert process.stderr is not None
        with self.log.open("ab", buffering=0) as log:
            for raw in process.stderr:
                log.write(raw)
                if found := OWN_LINE.fullmatch(raw.decode(errors="replace").rstrip("\n")):
                    self._history.write("line", node=self.name, launcher=number, text=found[1])
                elif BLOCKED in raw:
                    self._history.write("blocked", node=self.name, launcher=number)

    def _await(self, process: subprocess.Popen[bytes], number: int) -> None:
        self._history.write("exit", node=self.name, launcher=number, code=process.wait())

    # ------------------------------------------------------------------------------------------- its processes

    def find(self, what: str) -> list[psutil.Process]:
        """Return its live processes of a kind: worker, zygote, spawner, keeper, store-server, daemon."""
        try:
            below = psutil.Process(self.pid).children(recursive=True)
        except psutil.NoSuchProcess:
            return []
        found = []
        for process in below:
            with contextlib.suppress(psutil.NoSuchProcess):
                if process.status() != psutil.STATUS_ZOMBIE and _kind(process) == what:
                    found.append(process)
        return found

    def kill_everything(self) -> None:
        """Stop all its processes and those of every earlier launcher, until none is left."""
        while pids := [pid for number in range(self.incarnation) for pid in self.remains(number + 1)]:
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            if self.process is not None:
                self.process.poll()

    def remains(self, incarnation: int) -> list[int]:
        """Return the pids of the live processes of a launcher and its workers."""
        values = {"CHAOS_JOB": self.env["CHAOS_JOB"], "CHAOS_NODE": self.name, "CHAOS_LAUNCHER": incarnation}
        marks = {f"{name}={value}".encode() for name, value in values.items()}
        found = []
        for name in filter(str.isdecimal, os.listdir("/proc")):
            with contextlib.suppress(OSError):
                if marks <= set(Path("/proc", name, "environ").read_bytes().split(b"\0")):
                    found.append(int(name))
        return found


def _kind(process: psutil.Process) -> str:
    words = " ".join(process.cmdline())
    if "keeper.py" in words:
        parent = process.parent()
        return "spawner" if parent is not None and "keeper.py" in " ".join(parent.cmdline()) else "keeper"
    kinds = {"zygote.py": "zygote", "store_server.py": "store-server", "training.py": "worker", "--hosted-by": "daemon"}
    return next((kind for script, kind in kinds.items() if script in words), "")


def command_path(name: str) -> str:
    """Return the console script of this Python."""
    return str(Path(sys.executable).with_name(name))


def wait_until(condition: Callable[[], bool], within_s: float) -> bool:
    """Return whether the condition held in time."""
    give_up_at = time.monotonic() + within_s
    while not condition():
        if time.monotonic() > give_up_at:
            return False
        time.sleep(0.1)
    return True
