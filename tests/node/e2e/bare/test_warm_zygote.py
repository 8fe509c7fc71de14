"""The zygote is replaced by a warm one, which has imported the modules that workers needed."""

from __future__ import annotations

import asyncio
import os
import re
import signal
from pathlib import Path

import pytest

from rdzv.node.processes.facts import (
    PreloadRefused,
    WorkerExited,
    ZygoteEnded,
)
from tests.support.e2e.processes_harness import (
    marked,
    until,
)
from tests.support.e2e.zygote_node import WarmNode, warm

SLEEP = ["import time", "time.sleep(3600)"]


# A module whose import takes until there is a file `go`, and which creates a file `begun` first.
SLOW = [
    "import os, pathlib, time",
    "HERE, PID = pathlib.Path(__file__).parent, os.getpid()",
    "(HERE / 'begun').touch()",
    "while not (HERE / 'go').exists(): time.sleep(0.01)",
]
# A worker that exits with 0 if the module was loaded before its import, and was hidden until then.
ASKS = ["import os, sys", "assert 'slow' not in sys.modules", "import slow", "sys.exit(slow.PID == os.getpid())"]


async def expecting(n: WarmNode) -> tuple[int, Path, Path]:
    """Run a round while a warm zygote imports SLOW. Return the pid of the zygote, and the scripts of workers."""
    n.script("slow.py", *SLOW)
    sleeper, asks = n.script("sleeper.py", *SLEEP), n.script("asks.py", *ASKS)
    await n.ready()
    former = await n.zygote_pid()
    await n.supervisor.spawn("r1", [n.forked(0, sleeper)])
    await until((n.folder / "begun").exists, "the heir imports")
    return former, sleeper, asks


async def replaced(n: WarmNode, former: int) -> None:
    """Return when the zygote is another process."""
    await until(lambda: former not in marked(n.mark), "the former zygote has ended")
    assert await n.zygote_pid() != former


def test_modules_imported_during_the_first_round_are_there_in_the_next(tmp_path: Path) -> None:
    async def story() -> None:
        async with warm(tmp_path, later=("slow",)) as n:
            former, sleeper, asks = await expecting(n)
            await n.supervisor.spawn("r1", [n.forked(1, sleeper)])  # no process waits for it
            (tmp_path / "go").touch()
            await replaced(n, former)
            assert n.supervisor.alive() == 2
            await n.supervisor.spawn("r2", [n.forked(0, asks)])
            assert (await n.fact(WorkerExited)).exit_code == 0
            assert await n.supervisor.stop(grace_s=0.2) == 0
            assert marked(n.mark) == [await n.zygote_pid()]

    asyncio.run(story())


def test_a_warm_zygote_survives_the_stop_of_the_round_and_the_death_of_the_zygote(tmp_path: Path) -> None:
    async def story() -> None:
        async with warm(tmp_path, later=("slow",)) as n:
            former, _, asks = await expecting(n)
            assert await n.supervisor.stop(grace_s=0.2) == 0
            await n.fact(WorkerExited)
            os.kill(former, signal.SIGKILL)
            await n.fact(ZygoteEnded)
            (tmp_path / "go").touch()
            forked = False
            while not forked:  # by exec until the warm zygote takes over
                await n.supervisor.spawn("r2", [n.forked(0, asks)])
                forked = (await n.fact(WorkerExited)).exit_code == 0
            assert marked(n.mark) == [await n.zygote_pid()]

    asyncio.run(story())


@pytest.mark.parametrize(
    ("lines", "text"),
    [
        (["import threading, time", "threading.Thread(target=time.sleep, args=[3600], daemon=True).start()"],
         r"--preload-later slow: it starts 1 thread\(s\), which forked workers would lack: `.+`"),
        (["import os, signal", "os.kill(os.getpid(), signal.SIGKILL)"], r"import slow: signal 9 \(SIGKILL\)"),
    ],
    ids=["starts a thread", "dies"],
)  # fmt: skip
def test_without_a_warm_zygote_the_old_one_continues(tmp_path: Path, lines: list[str], text: str) -> None:
    async def story() -> None:
        async with warm(tmp_path, later=("slow",)) as n:
            n.script("slow.py", *lines)
            sleeper = n.script("sleeper.py", *SLEEP)
            await n.ready()
            former = await n.zygote_pid()
            await n.supervisor.spawn("r1", [n.forked(0, sleeper)])
            assert re.fullmatch(text, (await n.fact(PreloadRefused)).text)
            assert await n.zygote_pid() == former
            await n.ready()

    asyncio.run(story())


def test_modules_imported_by_a_warm_zygote_have_their_thread_local_state_in_workers(tmp_path: Path) -> None:
    async def story() -> None:
        async with warm(tmp_path, later=("slow",)) as n:
            n.script("slow.py", "import threading", "LOCAL = threading.local()", "LOCAL.is_set = True")
            asks = n.script("asks.py", "import slow, sys", "sys.exit(not hasattr(slow.LOCAL, 'is_set'))")
            sleeper = n.script("sleeper.py", *SLEEP)
            await n.ready()
            former = await n.zygote_pid()
            await n.supervisor.spawn("r1", [n.forked(0, sleeper)])
            await replaced(n, former)
            await n.supervisor.spawn("r2", [n.forked(0, asks)])
            assert (await n.fact(WorkerExited)).exit_code == 0

    asyncio.run(story())
