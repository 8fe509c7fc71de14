"""One job of a run: its launchers, its training, and its history."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

import grpc

from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.chaos import faults
from tests.chaos.history import Event, HistoryReader, HistoryWriter
from tests.chaos.net import Host
from tests.chaos.programs import TRAINING, ChaosLauncher, command_path, wait_until
from tests.support.e2e.harness import ask

NODES = {"n0": 1, "n1": 1, "n2": 2}  # workers on each
MIN_NODES = 2  # a majority, so that two rounds of the job can be alive at the same time only because of a bug
WORLD = sum(NODES.values())
LOG_DISK_MIB = 8
AHEAD = 15  # steps between the order to finish and the last one
# Growth is quick, and no number of broken rounds ends the job, because rounds break all the time here.
CONF = "last_call_timeout=2,growth_delay=2,growth_delay_max=10,short_rounds_max=1000000"
# DDP's modules are there from the first round on, and yet every zygote is replaced by a warm one.
LOG_OPTIONS = ("--redirects=1", "--shutdown-timeout=5", "--preload=torch._dynamo", "--preload-later=mailbox")


class ChaosJob:
    """A job that trains on three nodes until it is told to finish."""

    def __init__(self, run_id: str, directory: Path, script: Path, options: Sequence[str] = ()) -> None:
        """Create it. `options`: of its launchers, beyond the usual ones."""
        self.run_id = run_id
        self.launchers: list[ChaosLauncher] = []
        self.history_file = directory / "history.jsonl"
        self._directory, self._script, self._options = directory, script, options
        self._checkpoints = directory / "checkpoints"
        self._checkpoints.mkdir(parents=True)
        self._finish_file = directory / "finish"
        self._writer = HistoryWriter(self.history_file)
        self._reader = HistoryReader(self.history_file)
        self._newest: dict[str, dict[int, float]] = {}  # by round and rank: when its newest step began
        self._worlds: dict[str, int] = {}
        self._step = 0

    def start(self, hosts: Sequence[Host], endpoints: str, conf: str = "") -> None:
        """Start a launcher on each host."""
        for host in hosts:
            options = [
                command_path("rdzvrun"),
                f"--nnodes={MIN_NODES}:{len(NODES)}",
                f"--nproc-per-node={NODES[host.name]}",
                "--max-restarts=1000000",
                f"--rdzv-endpoint={endpoints}",
                f"--rdzv-id={self.run_id}",
                f"--rdzv-conf={CONF}{conf}",
                f"--node-name={host.name}",
                *LOG_OPTIONS,
                *self._options,
            ]
            files = (self.history_file, self._checkpoints, self._finish_file)
            launcher = ChaosLauncher(host, self._directory, options, files, script=self._script, job=self.run_id)
            launcher.command.insert(1, f"--log-dir={launcher.logs}")
            launcher.env["RENDEZVOUSD_GROWTH_BACKOFF_WINDOW"] = "0"  # for a daemon that it hosts
            faults.small_disk(launcher.logs, LOG_DISK_MIB)
            launcher.start()
            self.launchers.append(launcher)

    def write(self, event: str, **more: object) -> None:
        """Add an event to its history."""
        self._writer.write(event, **more)

    def events(self) -> list[Event]:
        self._look()
        return self._reader.events

    def _look(self) -> None:
        for event in self._reader.more():
            if event["event"] == "start":
                self._worlds[event["uid"]] = event["world"]
            elif event["event"] == "step":
                self._newest.setdefault(event["uid"], {})[event["rank"]] = event["t0"]
                self._step = max(self._step, event["step"])

    def is_whole(self, since: float) -> bool:
        """Return whether all nodes have made a step together that began after this time."""
        self._look()
        return any(
            self._worlds[uid] == WORLD and sum(t0 >= since for t0 in ranks.values()) == WORLD
            for uid, ranks in self._newest.items()
        )

    def note_time_spent(self, endpoint: str, record: str) -> None:
        """Record what the daemon says that the time of the job was spent on, if it answers. `record`: the memory of
        this daemon, which it may lose."""
        with contextlib.suppress(grpc.RpcError):
            asked_at = time.monotonic()
            job = ask(endpoint, "GetJob", pb.GetJobRequest(run_id=self.run_id), pb.JobView, limit_s=3.0)
            seconds: dict[str, float] = {}
            for it in job.time_spent:
                name = pb.Activity.Name(it.activity).removeprefix("ACTIVITY_").lower()
                seconds[name] = seconds.get(name, 0.0) + it.ms / 1000
            self.write("spent", t=(asked_at + time.monotonic()) / 2, seconds=seconds, record=record)

    # ---------------------------------------------------------------------------------------------------- the end

    def finish(self) -> None:
        """Let its training end some steps from now."""
        self._look()
        last = self._step + AHEAD
        self.write("finish", step=last)
        hidden = self._directory / ".finish"
        hidden.write_text(str(last))
        hidden.rename(self._finish_file)

    @property
    def has_ended(self) -> bool:
        return bool(self.launchers) and not any(launcher.alive for launcher in self.launchers)

    def note_left(self) -> None:
        """Record the processes that have outlived their launchers, and wait for their end before that."""

        def left() -> list[int]:
            return [pid for node in self.launchers for i in range(node.incarnation) for pid in node.remains(i + 1)]

        wait_until(lambda: not left(), 10.0)
        self.write("left", pids=left())

    def note_reference(self) -> None:
        """Record the last loss of a run without faults."""
        done = [event for event in self.events() if event["event"] == "done"]
        if done:
            step = done[-1]["step"]
            command = [sys.executable, str(TRAINING), "--alone", str(step)]
            env = {**os.environ, "OMP_NUM_THREADS": "1"}
            output = subprocess.run(command, capture_output=True, text=True, check=True, env=env).stdout
            self.write("reference", step=step, loss=float(output))
