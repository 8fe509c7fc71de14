"""A node with a zygote, for the tests of the zygote."""

from __future__ import annotations

import os
import sys
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

from rdzv.node.processes.facts import (
    HelperEnded,
    WorkerCommand,
    ZygotePlan,
)
from rdzv.node.processes.supervisor import Supervisor
from tests.support.e2e.processes_harness import (
    LIMIT_S,
    SupervisedNode,
    marked,
    script,
    until,
    zygote_among,
)


class WarmNode(SupervisedNode):
    """A node with a zygote."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self.folder = folder

    def script(self, name: str, *lines: str) -> Path:
        return script(self.folder / name, lines)

    def forked(self, local_rank: int, *argv: str | Path, **env: str) -> WorkerCommand:
        """Return a command that runs this script, from the zygote."""
        words = (sys.executable, "-u", *map(str, argv))
        return WorkerCommand(local_rank=local_rank, fork=True, argv=words, env=self.env(**env))

    async def ready(self) -> None:
        """Return when the zygote has forked a process."""
        await self.supervisor.begin_helper("ready", [sys.executable, os.devnull], self.env(), fork=True)
        assert (await self.fact(HelperEnded)).exit_code == 0

    async def zygote_pid(self) -> int:
        return await zygote_among(lambda: marked(self.mark))


@asynccontextmanager
async def warm(
    folder: Path,
    *modules: str,
    python: str = sys.executable,
    later: tuple[str, ...] = (),
    reserves: int = 0,
    reserves_s: float = 0.0,
    too_slow_s: float | None = None,
    env: Mapping[str, str] | None = None,
) -> AsyncIterator[WarmNode]:
    """Yield a node that also finds modules in this folder. Afterwards all its processes are ended. With `too_slow_s` a
    slow import is reported at once."""
    self = WarmNode(folder)
    worker_argv = (python, "-u", str(folder / "worker.py"))
    modules = modules or ("textwrap",)
    plan = ZygotePlan(
        worker_argv=worker_argv,
        env=self.env(**(env or {})),
        modules=modules,
        later=later,
        later_s=0.0,
        reserves=reserves,
        reserves_s=reserves_s,
        slow_s=LIMIT_S,  # a busy machine imports slowly
    )
    if too_slow_s is not None:
        plan = replace(plan, slow_s=0.0, too_slow_s=too_slow_s)
    self.supervisor = await Supervisor.start(self.facts.put_nowait, zygote=plan)
    try:
        yield self
    finally:
        await self.supervisor.close()
    await until(lambda: not marked(self.mark), "everything is gone after close")
