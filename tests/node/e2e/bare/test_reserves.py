"""The zygote forks a process in advance, which becomes the next worker."""

from __future__ import annotations

import asyncio
import os
import signal
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from rdzv.bare import proc_tree
from rdzv.node.processes.facts import WorkerExited, WorkerSpawnError
from tests.support.e2e.processes_harness import cmdline, marked, until
from tests.support.e2e.zygote_node import WarmNode, warm

SLEEP = ["import time", "time.sleep(3600)"]


async def reserve_of(n: WarmNode, zygote: int) -> int:
    """Return the pid of the reserve once the spawner has it."""
    found: list[int] = []

    def is_there() -> bool:
        children = set(proc_tree.children(n.supervisor.spawner_pid)) - {zygote, *n.supervisor.pids().values()}
        with suppress(ProcessLookupError):
            # It may be adopted before it has reported its pid. It starts its own session after both.
            found[:] = [pid for pid in children if b"zygote.py" in cmdline(pid) and os.getsid(pid) == pid]
        return bool(found)

    await until(is_there, "one process was forked in advance")
    return found[0]


def test_it_becomes_a_worker_of_the_next_round(tmp_path: Path) -> None:
    async def story() -> None:
        async with warm(tmp_path, reserves=1) as n:
            sleeper = n.script("sleeper.py", *SLEEP)
            says = n.script("says.py", "import os, sys", "sys.exit(os.environ['WORD'] != 'new' or sys.argv[1] != 'x')")
            await n.ready()
            zygote = await n.zygote_pid()
            await n.supervisor.spawn("r1", [n.forked(0, sleeper)])
            (worker,) = n.supervisor.pids().values()
            reserve = await reserve_of(n, zygote)
            assert await n.supervisor.stop(grace_s=0.2) == 0
            assert sorted(marked(n.mark)) == sorted([zygote, reserve]), "a stop leaves it alone"
            assert (await n.fact(WorkerExited)).pid == worker
            await n.supervisor.spawn("r2", [n.forked(0, says, "x", WORD="new"), n.forked(1, says, "x", WORD="new")])
            ended = [await n.fact(WorkerExited) for _ in range(2)]
            assert [end.exit_code for end in ended] == [0, 0]
            assert reserve in {end.pid for end in ended}
            assert zygote in marked(n.mark)

    asyncio.run(story())


def test_the_spawner_sleeps_between_rounds(tmp_path: Path) -> None:
    async def story() -> None:
        async with warm(tmp_path, reserves=1, reserves_s=0.5) as n:
            ends = n.script("ends.py", "")
            await n.ready()
            await n.supervisor.spawn("r1", [n.forked(0, ends)])
            await n.fact(WorkerExited)
            await asyncio.sleep(0.5)  # now the fork is due, but no round runs
            spawner = psutil.Process(n.supervisor.spawner_pid)
            before = sum(spawner.cpu_times()[:2])
            await asyncio.sleep(1)
            assert sum(spawner.cpu_times()[:2]) < before + 0.3

    asyncio.run(story())


def test_one_that_dies_or_hangs_costs_no_worker(tmp_path: Path) -> None:
    async def story() -> None:
        async with warm(tmp_path, reserves=1) as n:
            sleeper = n.script("sleeper.py", *SLEEP)
            ends = n.script("ends.py", "")
            await n.ready()
            zygote = await n.zygote_pid()
            await n.supervisor.spawn("r1", [n.forked(0, sleeper)])
            os.kill(await reserve_of(n, zygote), signal.SIGKILL)
            await n.supervisor.spawn("r1", [n.forked(1, ends)])
            assert (await n.fact(WorkerExited)).exit_code == 0
            os.kill(await reserve_of(n, zygote), signal.SIGSTOP)
            late = asyncio.create_task(n.supervisor.spawn("r1", [n.forked(2, ends)]))
            await until(lambda: n.supervisor.alive() == 2, "the worker is ordered")
            assert await n.supervisor.stop(grace_s=0.2) == 0
            await asyncio.wait({late})
            assert isinstance(late.exception(), WorkerSpawnError)
            await n.supervisor.spawn("r2", [n.forked(0, ends)])

    asyncio.run(story())


@pytest.mark.slow
def test_it_ends_like_any_fork_if_its_script_sets_a_variable_too_late(tmp_path: Path) -> None:
    async def story() -> None:
        async with warm(tmp_path, "torch", reserves=1) as n:
            sets = n.script("sets.py", "import os", "os.environ['TORCH_CPP_' + 'LOG_LEVEL'] = 'INFO'", "import torch")
            await n.ready()
            zygote = await n.zygote_pid()
            await n.supervisor.spawn("r1", [n.forked(0, n.script("sleeps.py", "import time", *SLEEP))])
            reserve = await reserve_of(n, zygote)
            await n.supervisor.spawn("r1", [n.forked(1, sets)])
            end = await n.fact(WorkerExited)
            assert (end.pid, end.life.is_late) == (reserve, True)

    asyncio.run(story())
