"""Run the jobs of the check on this machine. Their consoles stay in FOLDER, because they name hosts and paths."""

from __future__ import annotations

import json
import os
import re
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
FOLDER = ROOT / "build" / "gpu-check"
WORKERS = Path(__file__).resolve().with_name("workers")
JOB_S = 240  # for two rounds, in each of which NCCL may need a minute to start
CONNECT_S = 120
STOP_S = 10


class Failed(Exception):
    """A row has failed. The text is for the table."""


@dataclass(frozen=True)
class Layout:
    """How the ranks of a job are spread over launchers."""

    launchers: int
    workers: int  # of each launcher
    shrinks: bool = False  # the last launcher drains when the file `drain` appears, and the job goes on

    @property
    def ranks(self) -> int:
        return self.launchers * self.workers


@dataclass(frozen=True)
class Mark:
    name: str
    value: Any
    rank: int
    at: float  # by time.monotonic


@dataclass
class Job:
    console: str
    marks: list[Mark] = field(default_factory=list)

    def find(self, pattern: str, otherwise: str) -> str:
        """Return the match in the console, or its last group. Raises Failed with the text `otherwise`."""
        if (found := re.search(pattern, self.console, re.MULTILINE)) is None:
            raise Failed(otherwise)
        return found[found.lastindex or 0]

    def value(self, name: str) -> Any:
        """Return that of the last mark with this name. Raises Failed."""
        values = [mark.value for mark in self.marks if mark.name == name]
        if not values:
            raise Failed(f'it has not reached "{name}"')
        return values[-1]

    def after_fault(self) -> list[Mark]:
        """Return the mark of the fault, and the later ones of rank 0. Raises Failed."""
        self.value("fault")
        fault = next(mark for mark in self.marks if mark.name == "fault")
        return [fault, *(mark for mark in self.marks if mark.at > fault.at and mark.rank == 0)]


def run(
    name: str,
    layout: Layout,
    *words: str | Path,
    launcher: str = "rdzv.run",
    code: int = 0,
    within_s: float = JOB_S,
    variables: Mapping[str, str] = {},
) -> Job:
    """Run a job in an empty folder. Raises Failed unless all its launchers exit with `code` in time."""
    log = FOLDER / f"{name}.log"
    log.write_text("")
    with tempfile.TemporaryDirectory() as top, log.open("a") as console:
        folder = Path(top, "job")
        folder.mkdir()
        processes = [
            subprocess.Popen(
                [sys.executable, "-m", launcher, *options, *words],
                cwd=folder,
                env={**os.environ, **own, **variables},
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
            )
            for options, own in _nodes(layout)
        ]
        try:
            codes = _wait(processes, within_s)
        finally:
            _stop(processes)
        lines = (folder / "marks").read_text().splitlines() if (folder / "marks").exists() else []
    job = Job(log.read_text(errors="replace"), [Mark(**json.loads(line)) for line in lines])
    if None in codes:
        raise Failed("it has not ended in time")
    if wrong := [it for it in codes[: len(codes) - layout.shrinks] if it != code]:
        errors = re.findall(r"\b[A-Z][A-Za-z]*Error\b", job.console)
        raise Failed(" ".join([f"exit code {wrong[0]}", *errors[:1]]))
    return job


def can_share_card() -> bool:
    """Return whether NCCL connects two ranks on one card. No launcher takes part, so this hides no fault of ours."""
    world = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(_free_port()), "WORLD_SIZE": "2", "LOCAL_RANK": "0"}
    with (FOLDER / "share-card.log").open("w") as console:
        processes = [
            subprocess.Popen(
                [sys.executable, WORKERS / "connects.py"],
                env={**os.environ, **world, **_as_own_host(rank), "RANK": str(rank)},
                stdout=console,
                stderr=console,
            )
            for rank in range(2)
        ]
    try:
        return _wait(processes, CONNECT_S) == [0, 0]
    finally:
        _stop(processes)


def _nodes(layout: Layout) -> list[tuple[list[str], dict[str, str]]]:
    """Return the options and the variables of each launcher."""
    workers = f"--nproc-per-node={layout.workers}"
    if layout.launchers == 1:
        return [(["--standalone", workers], {})]
    sizes = f"{layout.launchers - layout.shrinks}:{layout.launchers}"
    options = [workers, f"--nnodes={sizes}", f"--rdzv-endpoint=127.0.0.1:{_free_port()}", "--rdzv-id=check"]
    nodes = [([*options, f"--node-name=node-{number}"], _as_own_host(number)) for number in range(layout.launchers)]
    if layout.shrinks:
        nodes[-1][0].extend(("--drain-file=drain", "--host-daemon=never"))
        return nodes
    return [([*words, f"--node-rank={number}"], own) for number, (words, own) in enumerate(nodes)]


def _as_own_host(number: int) -> dict[str, str]:
    """NCCL refuses two ranks on one card, unless NCCL_HOSTID shows it separate hosts. They then use sockets."""
    return {"NCCL_HOSTID": f"node-{number}", "NCCL_SOCKET_IFNAME": "lo", "NCCL_IB_DISABLE": "1"}


def _free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as free:
        return int(free.getsockname()[1])


def _wait(processes: Sequence[subprocess.Popen[bytes]], within_s: float) -> list[int | None]:
    until = time.monotonic() + within_s
    while time.monotonic() < until and any(process.poll() is None for process in processes):
        time.sleep(0.05)
    return [process.poll() for process in processes]


def _stop(processes: Sequence[subprocess.Popen[bytes]]) -> None:
    for process in processes:
        process.terminate()
    _wait(processes, STOP_S)
    for process in processes:
        process.kill()
