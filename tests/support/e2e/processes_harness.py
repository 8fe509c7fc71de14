"""Shared by the process tests: a supervisor, a mark that identifies its processes, and conditions to wait for."""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
import time
import uuid
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TypeVar

import psutil

from rdzv.node.processes.facts import ProcessFact, WorkerCommand
from rdzv.node.processes.supervisor import Supervisor
from rendezvousd.common import aio

F = TypeVar("F", bound=ProcessFact)

# Long enough for the most loaded machine. A wait takes this long only if there is an error.
LIMIT_S = 120.0


class SupervisedNode:
    """A supervisor, its facts, and a mark in the environment of all its processes."""

    def __init__(self) -> None:
        self.mark = uuid.uuid4().hex
        self.facts: asyncio.Queue[ProcessFact] = asyncio.Queue()
        self.supervisor: Supervisor

    def env(self, **more: str) -> dict[str, str]:
        return {**os.environ, "RDZV_TEST_MARK": self.mark, **more}

    def worker(self, local_rank: int, *argv: str | Path, **env: str) -> WorkerCommand:
        return WorkerCommand(local_rank=local_rank, argv=tuple(map(str, argv)), env=self.env(**env))

    def python(self, local_rank: int, code: str) -> WorkerCommand:
        return self.worker(local_rank, sys.executable, "-c", code)

    async def fact(self, kind: type[F]) -> F:
        """Return the next fact, which must be of this kind."""
        fact = await aio.wait_for(self.facts.get(), LIMIT_S)
        assert isinstance(fact, kind), fact
        return fact


@asynccontextmanager
async def node(*, has_worker_lease: bool = False) -> AsyncIterator[SupervisedNode]:
    """Yield a node. Afterwards all its processes are ended."""
    self = SupervisedNode()
    self.supervisor = await Supervisor.start(self.facts.put_nowait, has_worker_lease=has_worker_lease)
    try:
        yield self
    finally:
        await self.supervisor.close()
    await until(lambda: not marked(self.mark), "everything is gone after close")


def marked(mark: str) -> list[int]:
    """Return the live processes with this mark. (A zombie has no environment.)"""
    pids = psutil.pids()
    found = [pid for pid in pids if _has_mark(pid, mark)]
    # On a busy machine this took so long that a process which keeps replacing itself has another pid by now.
    return found + [pid for pid in sorted(set(psutil.pids()).difference(pids)) if _has_mark(pid, mark)]


def _has_mark(pid: int, mark: str) -> bool:
    try:
        with open(f"/proc/{pid}/environ", "rb", 0) as environ:
            return f"RDZV_TEST_MARK={mark}".encode() in environ.read().split(b"\0")
    except OSError:
        return False


def state(pid: int) -> str:
    """Return the letter of the process's state: T is stopped; empty: there is no such process."""
    try:
        stat = Path("/proc", str(pid), "stat").read_text()
    except OSError:
        return ""
    return stat[stat.rindex(")") + 2]


def comm(pid: int) -> str:
    """Return its name in the kernel; empty: there is no such process."""
    try:
        return Path("/proc", str(pid), "comm").read_text().rstrip("\n")
    except OSError:
        return ""


def cmdline(pid: int) -> bytes:
    """Return its command line; empty: there is no such process."""
    try:
        with open(f"/proc/{pid}/cmdline", "rb", 0) as file:
            return file.read(1 << 16)  # a second read could add the end of a new title
    except OSError:
        return b""


def fds(pid: int) -> int:
    return len(os.listdir(f"/proc/{pid}/fd"))


def own_descriptors() -> set[tuple[str, str]]:
    """Return the numbers and targets of pytest's descriptors. A count could hide a leak, because descriptors of an
    earlier test may be closed at any time."""
    found = set()
    for number in os.listdir("/proc/self/fd"):
        with contextlib.suppress(FileNotFoundError):
            found.add((number, os.readlink(f"/proc/self/fd/{number}")))
    return found


async def until(condition: Callable[[], object], what: str) -> None:
    """Return when the condition holds."""
    deadline = time.monotonic() + LIMIT_S
    while not condition():
        assert time.monotonic() < deadline, f"not within {LIMIT_S:.0f} s: {what}"
        await asyncio.sleep(0.01)


async def zygote_among(pids: Callable[[], Iterable[int]]) -> int:
    """Return its pid. A worker that was just forked still has the zygote's command line."""

    def zygotes() -> list[int]:
        return [pid for pid in pids() if b"zygote.py" in cmdline(pid)]

    await until(lambda: len(zygotes()) == 1, "one process is the zygote")
    return zygotes()[0]


def script(path: Path, lines: Sequence[str]) -> Path:
    path.write_text("\n".join(lines) + "\n")
    return path
