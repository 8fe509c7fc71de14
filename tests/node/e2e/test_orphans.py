"""No process is left behind when the launcher and its helpers are killed, alone or together, or hang."""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import signal
import subprocess
import sys
import uuid
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass

import pytest

from rendezvousd.common import aio
from tests.support.e2e import difficult_worker
from tests.support.e2e.processes_harness import LIMIT_S, comm, marked, state, until
from tests.support.in_thread import in_thread
from tests.support.paths import ROOT

DRIVER = ROOT / "tests/support/e2e/orphan_driver.py"
HELPERS = ("keeper", "spawner", "zygote")
ALL = ("launcher", *HELPERS)
# Two workers; launcher, keeper, spawner, zygote, and a helper. Less two that replace themselves, and may be missed.
PROCESSES = 2 * difficult_worker.PROCESSES + 5 - 2


@dataclass(frozen=True)
class LauncherTree:
    mark: str
    pids: dict[str, int]

    def others(self) -> list[int]:
        """Return the live processes except the launcher."""
        return [pid for pid in marked(self.mark) if pid != self.pids["launcher"]]

    def workers(self) -> list[int]:
        """Return the workers and those of their children that stay."""
        return [pid for pid in self.others() if comm(pid) == difficult_worker.NAME]

    async def kill(self, names: Iterable[str]) -> None:
        """Kill all at once: a stopped process cannot react to the death of another."""
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for name in names:
                with suppress(ProcessLookupError):  # the process that cleans up may already know of its death
                    os.kill(self.pids[name], number)
            if number == signal.SIGSTOP:
                await until(lambda: {state(self.pids[name]) for name in names} == {"T"}, "all are stopped")


def _start(argv: list[str], env: dict[str, str]) -> subprocess.Popen[str]:
    return subprocess.Popen(argv, env=env, stdout=subprocess.PIPE, text=True)


@asynccontextmanager
async def launcher(*, isolate: str = "", wrapper: Iterable[str] = ()) -> AsyncIterator[LauncherTree]:
    """Start a launcher with two workers and all its helpers. One worker has already died and left children."""
    mark = uuid.uuid4().hex
    env = {**os.environ, "RDZV_TEST_MARK": mark, "PYTHONPATH": os.pathsep.join(sys.path)}
    argv = [*wrapper, sys.executable, str(DRIVER), "textwrap", isolate]
    with _start(argv, env) as process:
        try:
            assert process.stdout is not None
            line = await aio.wait_for(in_thread(process.stdout.readline), LIMIT_S)
            assert line, "it does not start"
            self = LauncherTree(mark, json.loads(line))
            await until(lambda: len(marked(mark)) >= PROCESSES, "all have started")
            yield self
        finally:
            process.kill()
        await until(lambda: not marked(mark), "no process is left")


@pytest.mark.parametrize("victims", [*itertools.combinations(ALL, 1), *itertools.combinations(ALL, 2)])
def test_no_process_outlives_its_launcher(victims: tuple[str, ...]) -> None:
    async def story() -> None:
        async with launcher() as it:
            await it.kill(victims)
            if "launcher" in victims:
                await until(lambda: not marked(it.mark), "all are gone")
            elif victims != ("zygote",):
                await until(lambda: not it.others(), "all but the launcher are gone")

    asyncio.run(story())


@pytest.mark.parametrize("hung", HELPERS)
def test_a_helper_that_hangs_keeps_no_process_alive(hung: str) -> None:
    async def story() -> None:
        async with launcher() as it:
            os.kill(it.pids[hung], signal.SIGSTOP)
            await it.kill(["launcher"])
            await until(lambda: not marked(it.mark), "all are gone")

    asyncio.run(story())


def test_the_death_of_a_zygote_affects_no_worker() -> None:
    async def story() -> None:
        async with launcher() as it:
            await until(lambda: len(it.workers()) == 2 * difficult_worker.STAYING, "they are there")
            before = it.workers()
            await it.kill(["zygote"])
            await until(lambda: it.pids["zygote"] not in it.others(), "the zygote is gone")
            assert it.workers() == before
            assert {it.pids["keeper"], it.pids["spawner"]} <= set(it.others())

    asyncio.run(story())


@pytest.mark.parametrize("wrapper", [(), ("setpriv", "--bounding-set=-sys_admin", "--inh-caps=-sys_admin")])
def test_isolated_workers_do_not_even_outlive_three_deaths(wrapper: tuple[str, ...]) -> None:
    """With root's rights, and with a user namespace."""

    async def story() -> None:
        async with launcher(isolate="isolate", wrapper=wrapper) as it:
            await it.kill(["launcher", "keeper", "spawner"])
            await until(lambda: not marked(it.mark), "all are gone")

    asyncio.run(story())
