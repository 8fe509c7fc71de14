"""Shared by the benchmarks: processes that end with them, and events that workers write to a file.

Every instant here is `time.time()` in seconds, because all processes of a benchmark run on one machine.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypeVar

import psutil

from tests.support.paths import ROOT

T = TypeVar("T")

PROBE = Path(__file__).with_name("probe_worker.py")
POLL_S = 0.005  # how often a file is read; far below any measured time


class BenchFailed(Exception):
    """A benchmark could not be run. The text is for users. A slow result is not a failure."""


@dataclass(frozen=True, slots=True)
class FirstReduce:
    """A worker finished the first all-reduce of its life."""

    t: float
    rank: int
    world: int
    pid: int
    world_key: str  # the same for all workers of one round, and another one for the next


@dataclass(slots=True)
class Scenario:
    """The folder and processes of one scenario."""

    folder: Path
    processes: list[subprocess.Popen[bytes]] = field(default_factory=list)
    launchers: list[subprocess.Popen[bytes]] = field(default_factory=list)  # those of them that have workers
    _logs: dict[int, Path] = field(default_factory=dict)

    def launch(self, name: str, command: Sequence[str], env: dict[str, str] | None = None) -> subprocess.Popen[bytes]:
        """Start a launcher as `start` does. Its workers write to `events_file`."""
        self.launchers.append(self.start(name, command, env))
        return self.launchers[-1]

    @property
    def events_file(self) -> Path:
        """Return the file to which the probes of this scenario write."""
        return self.folder / "events.jsonl"

    def start(
        self, name: str, command: Sequence[str], extra_env: dict[str, str] | None = None
    ) -> subprocess.Popen[bytes]:
        """Start `command` in its own session. Its output goes to a file in the scenario's folder."""
        log = self.folder / f"{name}.log"
        env = {name: value for name, value in os.environ.items() if not name.startswith(("PET_", "TORCHELASTIC_"))}
        env |= {"PYTHONUNBUFFERED": "1", "OMP_NUM_THREADS": "1", "XDG_STATE_HOME": str(self.folder / "state")}
        env |= extra_env or {}
        with log.open("ab") as file:
            process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                env=env,
                cwd=ROOT,
                start_new_session=True,
            )
        self.processes.append(process)
        self._logs[process.pid] = log
        return process

    def log_of(self, process: subprocess.Popen[bytes]) -> Path:
        """Return the file with the output of a process."""
        return self._logs[process.pid]

    def events(self) -> list[FirstReduce]:
        """Return everything written so far, without an incomplete last line."""
        if not self.events_file.exists():
            return []
        whole, _, _ = self.events_file.read_text().rpartition("\n")
        return [FirstReduce(**json.loads(line)) for line in whole.splitlines()]

    def world_formed(self, size: int, since: float) -> float | None:
        """Return when the last rank of the first world of `size` formed after `since` had reduced, or None."""
        worlds: dict[str, list[FirstReduce]] = defaultdict(list)
        for event in self.events():
            if event.t > since and event.world == size:
                worlds[event.world_key].append(event)
        whole = [max(e.t for e in world) for world in worlds.values() if len({e.rank for e in world}) == size]
        return min(whole, default=None)

    def wait_for_world(self, size: int, since: float, bound_s: float) -> float | None:
        """Wait for `world_formed`. Return None if it takes more than `bound_s` or no launcher is left.

        A launcher that gives up is a valid but strange result, so its output goes to stderr.
        """
        formed_at = wait_for(lambda: self.world_formed(size, since), bound_s, self._no_launcher_runs)
        if formed_at is None and self._no_launcher_runs():
            print(f"all launchers have ended\n{self.log_tails()}", file=sys.stderr)
        return formed_at

    def need_world(self, size: int, since: float, bound_s: float = 180.0) -> float:
        """As `wait_for_world`, where the benchmark cannot continue without it. Raises BenchFailed with the ends of the
        logs."""
        formed_at = self.wait_for_world(size, since, bound_s)
        if formed_at is None:
            raise BenchFailed(f"no world of {size} within {bound_s:.0f} s\n{self.log_tails()}")
        return formed_at

    def log_tails(self, lines: int = 15) -> str:
        """Return the last lines of every process's output."""
        parts = []
        for process in self.processes:
            log = self._logs[process.pid]
            tail = log.read_text(errors="replace").splitlines()[-lines:]
            parts.append(f"--- {log.name} (exit code {process.poll()})\n" + "\n".join(tail))
        return "\n".join(parts)

    def clear(self) -> None:
        """End every process of this scenario, and all their children."""
        to_kill: dict[int, psutil.Process] = {}
        for process in self.processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                root = psutil.Process(process.pid)
                to_kill |= {p.pid: p for p in (root, *root.children(recursive=True))}
        for pid in {
            event.pid for event in self.events()
        }:  # orphans too, because their launcher may have ended long ago
            with contextlib.suppress(psutil.NoSuchProcess):
                worker = psutil.Process(pid)
                if any(str(self.events_file) in part for part in worker.cmdline()):
                    to_kill[pid] = worker
        for victim in to_kill.values():
            with contextlib.suppress(psutil.NoSuchProcess):
                victim.kill()
        for process in self.processes:
            process.wait()
        psutil.wait_procs(list(to_kill.values()), timeout=10)

    def _no_launcher_runs(self) -> bool:
        return all(process.poll() is not None for process in self.launchers)


@contextlib.contextmanager
def scenario() -> Iterator[Scenario]:
    """Yield a scenario. Its folder and processes are removed afterwards."""
    with tempfile.TemporaryDirectory(prefix="rdzv-bench-") as folder:
        scene = Scenario(Path(folder))
        try:
            yield scene
        finally:
            scene.clear()


def wait_for(look: Callable[[], T | None], bound_s: float, hopeless: Callable[[], bool] = lambda: False) -> T | None:
    """Return the first result of `look`. None after `bound_s`, or when `hopeless` returns that there will be none."""
    give_up_at = time.monotonic() + bound_s
    while True:
        lost = hopeless()  # checked first, because anything written before the end counts
        if (found := look()) is not None:
            return found
        if lost or time.monotonic() > give_up_at:
            return None
        time.sleep(POLL_S)


def listens(port: int) -> bool:
    """Return whether a process accepts connections on this port of the loopback interface."""
    with socket.socket() as knock:
        knock.settimeout(1.0)
        return knock.connect_ex(("127.0.0.1", port)) == 0


def start_server(scene: Scenario, name: str, command: Sequence[str], port: int) -> subprocess.Popen[bytes]:
    """Start a server, and wait until it listens on `port`. Raises BenchFailed."""
    server = scene.start(name, command)
    if wait_for(lambda: listens(port) or None, 30.0, lambda: server.poll() is not None) is None:
        raise BenchFailed(f"{name} does not listen on port {port}\n{scene.log_tails()}")
    return server


def start_daemon(scene: Scenario, port: int, *options: str) -> subprocess.Popen[bytes]:
    """Start a rendezvousd with default settings except for these options, on `port`."""
    command = [command_path("rendezvousd"), "--listen", f"127.0.0.1:{port}", *options]
    return start_server(scene, "rendezvousd", command, port)


def command_path(name: str) -> str:
    """Return the console script `name` of this Python. Raises BenchFailed if it is not installed."""
    path = Path(sys.executable).with_name(name)
    if not path.exists():
        raise BenchFailed(f"{path} is not there: pip install -e '.[dev,torch]' in this environment first")
    return str(path)


def sigkill(pid: int) -> float:
    """Kill the process with SIGKILL. Return the instant just before."""
    before = time.time()
    os.kill(pid, signal.SIGKILL)
    return before


def cpu_percent(processes: Sequence[psutil.Process], seconds: float) -> float:
    """Return the share of one core that these processes use in the next seconds. psutil counts only whole ticks."""

    def used_ns() -> int:
        return sum(time.clock_gettime_ns(~process.pid << 3 | 2) for process in processes)  # as clock_getcpuclockid

    before = used_ns()
    time.sleep(seconds)
    return (used_ns() - before) / seconds / 1e7
