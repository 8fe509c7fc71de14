"""What the tests of whole jobs share: real launchers, workers that report what they do, conditions to wait for.

A `JobHarness` holds the daemon, launchers and files of one test. Tests do not sleep for a fixed time. They wait until a
process has written or done something. That something does *not* happen is shown by a later event.
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Any, TypeVar

import grpc
import psutil

from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.support.daemon import DaemonProcess, daemon
from tests.support.e2e.forked_launcher import can_fork, fork_launcher
from tests.support.e2e.processes_harness import marked
from tests.support.forked import Forked
from tests.support.paths import ROOT, python_path

T = TypeVar("T")

LIMIT_S = 240.0  # for the most loaded machine; a wait takes this long only if there is an error
POLL_S = 0.03
RDZVRUN = Path(sys.executable).with_name("rdzvrun")
WORKERS = Path(__file__).with_name("workers")
STAND_IN = (str(WORKERS / "stand_in.py"),)
TOGETHER = (*STAND_IN, "--all-reduce")
HASTY = (*STAND_IN, "--hasty")
WITH_STORE = (*STAND_IN, "--store")
# Short times, where they do not matter for the test. All nodes of a job must have the same.
CONF = {"last_call_timeout": "1", "growth_delay": "1"}
WAITS_FOR_NODES = {"spare_timeout": "86400"}  # a job that expects spares outlives a lost node, also without restarts
ALL_AT_FIRST = {"last_call_timeout": "60"}  # the first round has the most nodes, also if one starts slowly
STEPS = 5  # training continues if it makes this many further steps

Event = Mapping[str, Any]
_event: Callable[[bytes], Event] = functools.lru_cache(maxsize=20_000)(json.loads)  # each poll reads all lines


@dataclass(frozen=True)
class TrainingRound:
    """One round in which every rank has made a step. All sequences are ordered by rank."""

    round: int
    restart: int
    nodes: tuple[str, ...]
    pids: tuple[int, ...]


class LauncherProcess:
    """One `rdzvrun` process and its output."""

    def __init__(self, name: str, process: subprocess.Popen[bytes] | Forked, log: Path) -> None:
        self.name = name
        self.process = process
        self.log = log

    def text(self) -> str:
        """Return the output of the launcher and its workers so far, both streams."""
        return self.log.read_text(errors="replace")

    def lines(self) -> list[str]:
        """Return the lines of the launcher itself, without its prefix. (The prefix of a worker has a colon.)"""
        return re.findall(r"^\[[^]:\n]+\] (.*)$", self.text(), re.MULTILINE)

    def printed(self, pattern: str) -> re.Match[str] | None:
        """Return the first match of the pattern in its lines."""
        return re.search(pattern, "\n".join(self.lines()), re.MULTILINE)

    def prints(self, pattern: str) -> re.Match[str]:
        """Wait until it has printed a line with this pattern."""
        return until(
            lambda: self.printed(pattern), f"{self.name} prints {pattern!r}", lambda: self.process.poll() is not None
        )

    def ends(self) -> int:
        """Wait until it has ended. Return its exit code, or the negative number of the signal that ended it."""
        until(lambda: self.process.poll() is not None, f"{self.name} ends")
        return self.process.returncode

    def send(self, number: int) -> None:
        self.process.send_signal(number)

    def kill(self) -> None:
        """Send SIGKILL to the launcher only."""
        self.process.kill()
        self.process.wait()

    def summary(self) -> list[str]:
        """Return the line with the outcome, and the lines after it up to the command that explains it again."""
        lines = self.lines()
        starts = [i for i, line in enumerate(lines) if re.match(r"job (succeeded|failed|closed)|left the job", line)]
        assert len(starts) == 1, f"{self.name} has {len(starts)} summaries"
        return [line for line in lines[starts[0] :] if not line.startswith("to see this again: ")]


class JobHarness:
    """The scope of one test: a directory, processes, and the progress of the workers."""

    columns = 1000  # lines are not wrapped on a terminal either
    real_torch = True  # False: see no_torch/ and forked_launcher.py

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.mark = os.urandom(8).hex()
        self.launchers: list[LauncherProcess] = []
        self.daemons: list[DaemonProcess] = []
        self._scope = contextlib.ExitStack()
        (directory / "orders").mkdir()
        (directory / "progress.jsonl").touch()

    def __enter__(self) -> JobHarness:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        try:
            self._clear(strict=kind is None)
        finally:
            outputs = [*((x.name, x.text()) for x in self.launchers), *(("daemon", x.text()) for x in self.daemons)]
            for name, text in outputs:
                print(f"---- {name}\n{text}")
            print("---- workers\n" + self._tail())

    # ------------------------------------------------------------------------------------------- processes

    def daemon(self, *options: str, listen: str = "") -> DaemonProcess:
        """Start a daemon. It serves when this returns.

        It has the default lease. A member then keeps its seat when its launcher is late, and any other lease would turn
        that rule off.
        """
        served = self._scope.enter_context(daemon(self.directory, *options, listen=listen, long_leases=False))
        self.daemons.append(served)
        return served

    def launch(
        self,
        name: str,
        nnodes: str = "1",
        *,
        nproc: int = 1,
        restarts: int = 0,
        run_id: str = "job",
        endpoint: str | None = None,
        conf: Mapping[str, str] | None = None,
        options: Sequence[str] = (),
        env: Mapping[str, str] | None = None,
        worker: Sequence[str] = STAND_IN,
        before: Sequence[str] = (),
    ) -> LauncherProcess:
        """Start a node of this name, at the last started daemon by default."""
        conf_text = ",".join(f"{k}={v}" for k, v in {**CONF, **WAITS_FOR_NODES, **(conf or {})}.items())
        where = self.daemons[-1].endpoint if endpoint is None else endpoint
        counts = [f"--nnodes={nnodes}", f"--nproc-per-node={nproc}", f"--max-restarts={restarts}"]
        desired_state = [f"--rdzv-endpoint={where}", f"--rdzv-id={run_id}", f"--rdzv-conf={conf_text}"]
        named = () if any(option.startswith("--node-name=") for option in options) else (f"--node-name={name}",)
        return self.run(name, *counts, *desired_state, *named, *options, *worker, env=env, before=before)

    def run(
        self, name: str, *arguments: str, env: Mapping[str, str] | None = None, before: Sequence[str] = ()
    ) -> LauncherProcess:
        """Start `rdzvrun` with exactly these arguments. `before`: a command that executes it."""
        return self.start(name, *before, str(RDZVRUN), *arguments, env=env)

    def start(
        self, name: str, *command: str, env: Mapping[str, str] | None = None, directory: Path = ROOT
    ) -> LauncherProcess:
        """Start a command that becomes or starts launchers.

        Workers start without a zygote, which would import torch first, unless the arguments have --start-method=zygote.
        """
        log = self.directory / f"{name}-{len(self.launchers)}.log"
        env = {"PET_START_METHOD": "exec", **(env or {})}
        environ = self.environment(name, env)
        if not self.real_torch and command[0] == str(RDZVRUN) and can_fork(env):
            process = fork_launcher(command, environ, directory, log)
        else:
            with log.open("wb") as out:
                process = subprocess.Popen(
                    command,
                    stdin=subprocess.DEVNULL,
                    stdout=out,
                    stderr=out,
                    cwd=directory,
                    env=environ,
                    start_new_session=True,
                )
        launcher = LauncherProcess(name, process, log)
        self.launchers.append(launcher)
        return launcher

    def environment(self, name: str, more: Mapping[str, str] | None = None) -> dict[str, str]:
        """Return the environment for a launcher of this name."""
        mine = {"RDZV_TEST_MARK": self.mark, "HARNESS_DIR": str(self.directory), "HARNESS_NODE": name}
        mine["COLUMNS"] = str(self.columns)
        if not self.real_torch:
            mine["PYTHONPATH"] = python_path(Path(__file__).with_name("no_torch"))
        return {**os.environ, **mine, **(more or {})}

    def job(self, run_id: str = "job") -> pb.JobView:
        """Return the daemon's view of the job."""
        return ask(self.daemons[-1].endpoint, "GetJob", pb.GetJobRequest(run_id=run_id), pb.JobView)

    # --------------------------------------------------------------------------------------------------- workers

    def order(self, what: str, argument: str = "") -> None:
        """Give the workers an order: `finish`, `finish-NODE`, or `rank-N` with an action that this rank does once."""
        hidden = self.directory / "orders" / f".{what}"
        hidden.write_text(argument)
        hidden.rename(self.directory / "orders" / what)  # whole, or not there

    def progress(self, **wanted: object) -> list[Event]:
        """Return all events of the workers that have these values."""
        # A line that is just being written may be incomplete.
        lines = (self.directory / "progress.jsonl").read_bytes().rpartition(b"\n")[0].splitlines()
        return [e for e in map(_event, lines) if all(e[key] == value for key, value in wanted.items())]

    def world(self, size: int, *, after: TrainingRound | int = 0, run: str | None = None) -> TrainingRound:
        """Wait until every rank of a round later than `after` has made a step in a world of this size."""
        number = after.round if isinstance(after, TrainingRound) else after
        what = f"a world of {size} after round {number}"
        return self.until(lambda: self._world(size, number, run), what)

    def goes_on(self, world: TrainingRound) -> None:
        """Wait until the same workers have made some more steps. No other round may start."""
        before = {pid: len(self.progress(event="step", pid=pid)) for pid in world.pids}
        self.until(
            lambda: all(len(self.progress(event="step", pid=pid)) >= n + STEPS for pid, n in before.items()),
            f"round {world.round} goes on",
        )
        nodes = set(world.nodes)
        later = [e for e in self.progress(event="start") if e["round"] > world.round and e["node"] in nodes]
        assert not later, f"round {world.round} had to continue, but: {later}"

    def until(self, condition: Callable[[], T | None], what: str) -> T:
        """Wait until the condition holds, and return its value. Fail if all launchers end before."""
        return until(condition, what, lambda: all(x.process.poll() is not None for x in self.launchers))

    def _world(self, size: int, after: int, run: str | None) -> TrainingRound | None:
        steps = [e for e in self.progress(event="step", world=size) if e["round"] > after]
        if run is not None:
            pids = {e["pid"] for e in self.progress(event="start") if e["env"]["TORCHELASTIC_RUN_ID"] == run}
            steps = [e for e in steps if e["pid"] in pids]
        for number in sorted({e["round"] for e in steps}, reverse=True):
            ranks = {e["rank"]: e for e in steps if e["round"] == number}
            if len(ranks) == size:
                members = [ranks[rank] for rank in range(size)]
                nodes, pids_ = (tuple(e[key] for e in members) for key in ("node", "pid"))
                return TrainingRound(number, members[0]["restart"], nodes, pids_)
        return None

    # ------------------------------------------------------------------------------------------- the end

    def alive(self, node: str = "", what: str = "") -> list[psutil.Process]:
        """Return the live processes of all launchers, launchers included: those of one node, with this in their command
        line."""
        found = []
        for pid in marked(self.mark):
            with contextlib.suppress(psutil.NoSuchProcess):
                process = psutil.Process(pid)
                mine = process.environ().get("HARNESS_NODE", "")
                if node in ("", mine) and what in shlex.join(process.cmdline()):
                    found.append(process)
        return found

    def listeners(self) -> list[Any]:
        """Return where the processes of the launchers accept TCP connections. Each has an `ip` and a `port`."""
        connections = []
        for process in self.alive():
            with contextlib.suppress(psutil.NoSuchProcess):
                connections += process.net_connections("tcp")
        return [it.laddr for it in connections if it.status == psutil.CONN_LISTEN]

    def listening_at(self) -> set[str]:
        """Return the IP addresses of the listeners."""
        return {it.ip.removeprefix("::ffff:") for it in self.listeners()}

    def _clear(self, *, strict: bool) -> None:
        """End all processes. A process that outlives its killed launcher fails the test."""
        try:
            for launcher in self.launchers:
                if launcher.process.poll() is None:
                    launcher.kill()  # also when it is stopped
            self._scope.close()
            if strict:
                until(lambda: not self.alive(), "no process is left", detail=lambda: str(self.alive()))
        finally:
            for pid in marked(self.mark):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)

    def _tail(self) -> str:
        others = [e for e in self.progress() if e["event"] != "step"]
        return "\n".join(json.dumps({k: v for k, v in e.items() if k != "env"}) for e in others[-40:])


# ---------------------------------------------------------------------------------------------------- helpers


def until(
    condition: Callable[[], T | None],
    what: str,
    hopeless: Callable[[], bool] = lambda: False,
    *,
    detail: Callable[[], str] = str,
) -> T:
    """Wait until the condition holds, and return its value. Raises AssertionError after LIMIT_S, or when it cannot hold
    any longer."""
    give_up_at = time.monotonic() + LIMIT_S
    while True:
        over = hopeless()  # checked first, because the last events before the end count
        if value := condition():
            return value
        assert not over, f"can no longer happen: {what}"
        assert time.monotonic() < give_up_at, f"not within {LIMIT_S:.0f} s: {what}; {detail()}"
        time.sleep(POLL_S)


def ask(
    endpoint: str, method: str, request: Any, reply: type[T], *, service: str = "Operator", limit_s: float = LIMIT_S
) -> T:
    """Call a method of the daemon. Raises grpc.RpcError."""
    with grpc.insecure_channel(endpoint, options=[("grpc.enable_http_proxy", 0)]) as channel:
        call = channel.unary_unary(
            f"/rendezvousd.v1.{service}/{method}",
            request_serializer=type(request).SerializeToString,
            response_deserializer=reply.FromString,  # type: ignore[attr-defined]
        )
        answer: T = call(request, timeout=limit_s)
        return answer


@contextlib.contextmanager
def frozen(process: DaemonProcess | LauncherProcess) -> Iterator[None]:
    """Stop the process in this scope."""
    process.send(signal.SIGSTOP)
    try:
        yield
    finally:
        process.send(signal.SIGCONT)
