"""The launchers that are compared, and how each is started."""

from __future__ import annotations

import shutil
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from tests.bench.harness import PROBE, Scenario, command_path, start_daemon
from tests.support.ports import free_port

MAX_RESTARTS = 20  # a benchmark measures restarts, so it must not run out of them


class Side(Protocol):
    """A launcher under test. One object serves one scenario."""

    name: str
    orphans: bool  # whether the workers survive a killed launcher

    def prepare(self, scene: Scenario) -> None:
        """Start the processes that must run before the first node."""

    def standalone(self, scene: Scenario, workers: int) -> subprocess.Popen[bytes]:
        """Return the command for a single node."""

    def node(self, scene: Scenario, index: int, nnodes: str, workers: int = 1) -> subprocess.Popen[bytes]:
        """Return the command for node number `index` of a job on several nodes. Number 0 is started first."""


@dataclass
class Torchrun:
    """Stock torchrun, c10d, with its own store for each round, because without this its restarts sometimes fail."""

    name: str = "torchrun"
    conf: str = ""  # additions to --rdzv-conf
    worker: tuple[str, ...] = (str(PROBE),)  # with its arguments, except the file of events
    has_events: bool = True  # the worker takes this file as its last argument
    env: dict[str, str] = field(default_factory=dict)
    max_restarts: int = MAX_RESTARTS
    orphans: bool = True
    port: int = field(default_factory=free_port)

    def prepare(self, scene: Scenario) -> None:
        """Do nothing, because the store is in node 0."""

    def standalone(self, scene: Scenario, workers: int) -> subprocess.Popen[bytes]:
        """Return the command for a single node."""
        return self._start(scene, 0, "--standalone", f"--nproc-per-node={workers}")

    def node(self, scene: Scenario, index: int, nnodes: str, workers: int = 1) -> subprocess.Popen[bytes]:
        """Return the command for one of several nodes."""
        conf = ",".join(filter(None, (f"is_host={int(index == 0)}", self.conf)))
        return self._start(
            scene,
            index,
            f"--nnodes={nnodes}",
            f"--nproc-per-node={workers}",
            "--rdzv-backend=c10d",
            f"--rdzv-endpoint=127.0.0.1:{self.port}",
            "--rdzv-id=bench",
            f"--rdzv-conf={conf}",
            "--local-addr=127.0.0.1",
        )

    def _program(self) -> list[str]:
        return [command_path("torchrun")]

    def _start(self, scene: Scenario, index: int, *options: str) -> subprocess.Popen[bytes]:
        command = [*self._program(), *options, f"--max-restarts={self.max_restarts}"]
        return scene.launch(
            f"{self.name}-{index}",
            [*command, *self.worker, *[str(scene.events_file)] * self.has_events],
            {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1", **self.env},
        )


@dataclass
class FtLauncher(Torchrun):
    """NVRx's launcher, which has torchrun's options. It does not check GPUs or wait for their memory here."""

    name: str = "ft_launcher"

    def _program(self) -> list[str]:
        return [sys.executable, "-m", "tests.bench.ft_launcher", "--ft-gpu-memory-reclaim-timeout=0"]


@dataclass
class Ours:
    """rdzvrun and a rendezvousd on the same machine."""

    name: str = "ours"
    conf: str = ""  # additions to --rdzv-conf
    worker: tuple[str, ...] = (str(PROBE),)  # with its arguments, except the file of events
    has_events: bool = True  # the worker takes this file as its last argument
    env: dict[str, str] = field(default_factory=dict)
    start_method: str = "zygote"
    options: tuple[str, ...] = ()
    max_restarts: int = MAX_RESTARTS
    orphans: bool = False
    port: int = 0
    endpoint: str = ""  # of an arbiter; empty: the daemon of `prepare`
    own_disk: Path | None = None  # each node mounts its own copy of this folder in its place, which needs root

    def prepare(self, scene: Scenario) -> None:
        """Start the daemon and wait until it listens."""
        self.port = free_port()
        start_daemon(scene, self.port)

    def standalone(self, scene: Scenario, workers: int) -> subprocess.Popen[bytes]:
        """Return the command for a single node, with the daemon inside its launcher."""
        return self._start(scene, 0, "--standalone", f"--nproc-per-node={workers}")

    def node(self, scene: Scenario, index: int, nnodes: str, workers: int = 1) -> subprocess.Popen[bytes]:
        """Return the command for one of several nodes."""
        return self._start(
            scene,
            index,
            f"--nnodes={nnodes}",
            f"--nproc-per-node={workers}",
            f"--rdzv-endpoint={self.endpoint or f'127.0.0.1:{self.port}'}",
            "--rdzv-id=bench",
            f"--rdzv-conf={self.conf}",
            f"--node-name=node-{index}",
            "--local-addr=127.0.0.1",
        )

    def _start(self, scene: Scenario, index: int, *options: str) -> subprocess.Popen[bytes]:
        common = [f"--max-restarts={self.max_restarts}", f"--start-method={self.start_method}", *self.options]
        command = [command_path("rdzvrun"), *options, *common]
        if self.own_disk is not None:
            copy = shutil.copytree(self.own_disk, f"{self.own_disk}-{index}")
            mount = 'mount --bind "$0" "$1" && shift && exec "$@"'
            command = ["unshare", "--mount", "sh", "-c", mount, copy, str(self.own_disk), *command]
        return scene.launch(
            f"rdzvrun-{index}", [*command, *self.worker, *[str(scene.events_file)] * self.has_events], self.env
        )
