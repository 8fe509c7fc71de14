"""The zygote: what it forks, how it ends, and what happens without it. Most of these zygotes import a small module,
because torch takes longer than the rest. test_zygote_fidelity.py uses torch."""

from __future__ import annotations

import asyncio
import json
import os
import re
import select
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack
from dataclasses import replace
from operator import le
from pathlib import Path

import pytest

from rdzv.bare import proc_tree, wire
from rdzv.node.processes.facts import (
    HelperEnded,
    PreloadRefused,
    SlowImport,
    SpawnerEnded,
    WorkerCommand,
    WorkerExited,
    WorkerSpawnError,
    ZygoteEnded,
)
from rendezvousd.common import aio
from tests.support.e2e import difficult_worker
from tests.support.e2e.harness import JobHarness
from tests.support.e2e.processes_harness import (
    LIMIT_S,
    cmdline,
    fds,
    marked,
    script,
    state,
    until,
)
from tests.support.e2e.zygote_node import WarmNode, warm
from tests.support.in_thread import in_thread
from tests.support.paths import ROOT
from tests.support.slow import slow

DIFFICULT = ROOT / "tests/support/e2e/difficult_worker.py"
HOUR_S = 3600.0
SLEEP = ["import time", "time.sleep(3600)"]


# ---------------------------------------------------------------------------------------------------- forking


@pytest.mark.parametrize("fork", [False, True])
def test_workers_inherit_many_descriptors_also_if_their_requests_take_several_reads(tmp_path: Path, fork: bool) -> None:
    async def story(files: tuple[int, ...]) -> None:
        async with warm(tmp_path) as node:
            await node.ready()
            inodes = [os.fstat(fd).st_ino for fd in files]
            check = node.script(
                "check.py", "import os", f"assert [os.fstat(3 + at).st_ino for at in range(16)] == {inodes}"
            )
            commands = [node.forked(rank, check, LARGE="x" * 50_000) for rank in range(4)]
            await node.supervisor.spawn("r1", [replace(command, fork=fork, pass_fds=files) for command in commands])
            assert [(await node.fact(WorkerExited)).exit_code for _ in commands] == [0] * 4

    with ExitStack() as stack:
        asyncio.run(story(tuple(stack.enter_context((tmp_path / str(at)).open("w+")).fileno() for at in range(16))))


def test_workers_have_different_random_numbers_and_the_same_imports(tmp_path: Path) -> None:
    """The test uses the real torch, with four workers of two rounds."""
    lines = ["import json, os, random, sys, uuid, numpy, torch, multiprocessing, tempfile", "print(json.dumps(["]
    lines += ["random.random(), numpy.random.rand(), torch.initial_seed(), torch.rand(1).item(), str(uuid.uuid4()),"]
    lines += ["multiprocessing.current_process().authkey.hex(), os.path.basename(tempfile.mktemp()),"]
    lines += ["torch.randperm(1000)[:4].tolist(), os.getppid(), torch.get_num_threads()]))"]

    async def story() -> None:
        async with warm(tmp_path, "torch") as n:
            draw = n.script("draw.py", *lines)
            seen = []
            for round_ in ("r1", "r2"):
                outs = [tmp_path / f"{round_}-{rank}" for rank in range(2)]
                commands = []
                for rank, out in enumerate(outs):
                    command = n.forked(rank, draw)
                    fd = os.open(out, os.O_WRONLY | os.O_CREAT)
                    commands.append(
                        WorkerCommand(local_rank=rank, fork=True, argv=command.argv, env=command.env, stdout=fd)
                    )
                await n.supervisor.spawn(round_, commands)
                for command in commands:
                    os.close(command.stdout)
                    assert (await n.fact(WorkerExited)).exit_code == 0
                seen += [json.loads(out.read_text()) for out in outs]
            *random, parents, threads = zip(*seen, strict=True)
            assert [len(set(map(str, drawn))) for drawn in random] == [4] * len(random)
            assert set(parents) == {n.supervisor.spawner_pid}
            assert len(set(threads)) == 1

    asyncio.run(story())


@pytest.mark.parametrize("wishes", [[]])
def test_stop_leaves_only_helpers_and_the_zygote(tmp_path: Path, wishes: list[str]) -> None:
    async def story() -> None:
        async with warm(tmp_path) as n:
            helper = n.script("helper.py", *SLEEP)
            await n.supervisor.begin_helper("h", [sys.executable, str(helper)], n.env(), fork=True)
            await n.supervisor.spawn("r1", [n.forked(rank, DIFFICULT, *wishes) for rank in range(2)])
            # A process that replaces itself may be missed by one look.
            expected = 2 * (difficult_worker.PROCESSES - 1) + 2
            await until(lambda: len(marked(n.mark)) >= expected, "all have started")
            assert await n.supervisor.stop(grace_s=0.2) == 0
            assert set(marked(n.mark)) == {await n.zygote_pid(), *proc_tree.children(n.supervisor.spawner_pid)}
            assert len(marked(n.mark)) == 2
            assert {(await n.fact(WorkerExited)).local_rank for _ in range(2)} == {0, 1}

    asyncio.run(story())


def test_a_stop_spares_a_helper_that_has_not_reported_its_pid(tmp_path: Path) -> None:
    hold = tmp_path / "hold"
    waits = ["forks = []", "def wait():", "    forks.append(1)  # the first one makes the intermediate process"]
    waits += [f"    while len(forks) == 2 and os.path.exists({str(hold)!r}): time.sleep(0.01)"]
    script(tmp_path / "slow_fork.py", ["import os, time", *waits, "os.register_at_fork(after_in_child=wait)"])

    async def story() -> None:
        async with warm(tmp_path, "slow_fork") as n:
            await n.ready()
            known = set(proc_tree.children(n.supervisor.spawner_pid))
            hold.touch()
            await n.supervisor.begin_helper("h", [sys.executable, os.devnull], n.env(), fork=True)
            await until(lambda: set(proc_tree.children(n.supervisor.spawner_pid)) - known, "the helper is adopted")
            (helper,) = set(proc_tree.children(n.supervisor.spawner_pid)) - known
            assert await n.supervisor.stop(grace_s=0.0) == 0
            assert state(helper) in ("R", "S")
            hold.unlink()
            assert (await n.fact(HelperEnded)).exit_code == 0

    asyncio.run(story())


def test_rounds_leave_no_descriptors_behind(tmp_path: Path) -> None:
    async def story() -> None:
        async with warm(tmp_path) as n:
            sleeper = n.script("sleeper.py", *SLEEP)
            await n.ready()
            pids = os.getpid(), n.supervisor.spawner_pid, await n.zygote_pid()

            def counts() -> list[int]:
                return [fds(pid) for pid in pids]

            seen = []
            for number in range(20):
                await n.supervisor.spawn(f"r{number}", [n.forked(rank, sleeper) for rank in range(2)])
                assert await n.supervisor.stop(grace_s=HOUR_S) == 0
                for _ in range(2):
                    assert (await n.fact(WorkerExited)).signal == signal.SIGTERM
                seen.append(counts())
            # A process may still be closing its copies at the first check.
            fewest = [min(of_one) for of_one in zip(*seen, strict=True)]
            await until(lambda: all(map(le, counts(), fewest)), f"no more than {fewest}")

    asyncio.run(story())


# ---------------------------------------------------------------------------------------------------- without it


def test_a_killed_zygote_affects_no_worker_and_the_next_ones_are_executed(tmp_path: Path) -> None:
    async def story() -> None:
        async with warm(tmp_path) as n:
            sleeper = n.script("sleeper.py", *SLEEP)
            await n.supervisor.spawn("r1", [n.forked(0, sleeper)])
            os.kill(await n.zygote_pid(), signal.SIGKILL)
            assert await n.fact(ZygoteEnded) == ZygoteEnded(text="signal 9 (SIGKILL)", missing=False)
            await n.supervisor.spawn("r2", [n.forked(1, n.script("exits.py", "raise SystemExit(4)"))])
            end = await n.fact(WorkerExited)
            assert (end.round_uid, end.local_rank, end.exit_code) == ("r2", 1, 4)
            assert list(n.supervisor.pids()) == [0]

    asyncio.run(story())


SPOILERS = [
    (["import no_such_module"], "import module: No module named 'no_such_module'"),
    slow(["def f(:"], "import module: SyntaxError"),
    slow(["raise SystemExit(3)"], "import module: SystemExit: 3"),
    (["import os, signal; os.kill(os.getpid(), signal.SIGSEGV)"], "import module: signal 11 (SIGSEGV)"),
    (["import os; os.closerange(3, 1000); import time; time.sleep(3600)"], "import module: signal 9 (SIGKILL)"),
    (
        ["import threading, time; threading.Thread(target=time.sleep, args=[3600], daemon=True).start()"],
        "--preload module: it starts 1 thread(s)",
    ),
]


@pytest.mark.parametrize(("lines", "text"), SPOILERS)
def test_a_module_that_cannot_be_preloaded_is_explained_and_affects_no_other(
    tmp_path: Path, lines: list[str], text: str
) -> None:
    script(tmp_path / "module.py", lines)
    script(tmp_path / "fine.py", ["import os", "PID = os.getpid()"])

    async def story() -> None:
        async with warm(tmp_path, "textwrap", "module", "fine") as n:
            asks = n.script("asks.py", "import fine, os, sys", "sys.exit(fine.PID == os.getpid())")
            await n.supervisor.spawn("r1", [n.forked(0, asks)])
            assert (await n.fact(PreloadRefused)).text.startswith(text)
            assert (await n.fact(WorkerExited)).exit_code == 0

    asyncio.run(story())


def test_a_module_that_hangs_is_reported_and_then_left_out(tmp_path: Path) -> None:
    script(tmp_path / "module.py", ["import time", "time.sleep(3600)"])

    async def story() -> None:
        async with warm(tmp_path, "textwrap", "module", too_slow_s=1.0) as n:
            await n.supervisor.spawn("r1", [n.forked(0, n.script("exits.py", "raise SystemExit(4)"))])
            reported: list[str] = []
            while not isinstance(fact := await aio.wait_for(n.facts.get(), LIMIT_S), WorkerExited):
                assert isinstance(fact, SlowImport | PreloadRefused)
                reported.append(fact.name if isinstance(fact, SlowImport) else fact.text)
            slow = reported.index("module")
            assert reported[slow + 1] == "import module: not done after 1 s"
            assert fact.exit_code == 4
            assert await n.zygote_pid()

    asyncio.run(story())


def test_without_its_first_module_there_is_no_zygote(tmp_path: Path) -> None:
    script(tmp_path / "module.py", ["raise OSError('no such luck')"])

    async def story() -> None:
        async with warm(tmp_path, "module") as n:
            await n.supervisor.spawn("r1", [n.forked(0, n.script("exits.py", "raise SystemExit(4)"))])
            assert await n.fact(ZygoteEnded) == ZygoteEnded(text="import module: OSError: no such luck", missing=False)
            assert (await n.fact(WorkerExited)).exit_code == 4

    asyncio.run(story())


def test_a_module_that_initialises_cuda_is_refused_by_name(tmp_path: Path) -> None:
    """A replacement for torch reports, as the real one does in a fork, that CUDA was initialised before."""
    script(tmp_path / "torch.py", ["import os", "class cuda:", "    pid = 0", "    @classmethod"])
    with (tmp_path / "torch.py").open("a") as file:
        file.write("    def _is_in_bad_fork(cls): return cls.pid not in (0, os.getpid())\n")
    script(tmp_path / "uses_cuda.py", ["import os, torch", "torch.cuda.pid = os.getpid()"])

    async def story() -> None:
        async with warm(tmp_path, "torch", "uses_cuda") as n:
            assert (await n.fact(PreloadRefused)).text.startswith("--preload uses_cuda: it initialises CUDA")

    asyncio.run(story())


@pytest.mark.parametrize("gone", ["before the imports", "before the fork", "before the reserve's start"])
def test_a_zygote_whose_spawner_is_gone_ends_quietly(tmp_path: Path, gone: str) -> None:
    def connected() -> tuple[wire.Channel, socket.socket]:
        ours, theirs = socket.socketpair()
        return wire.Channel(ours), theirs

    argv = [sys.executable, "-u", str(script(tmp_path / "worker.py", ["print('started')"]))]
    (channel, theirs), (unread, start_fd), (read, reserve_fd) = connected(), os.pipe(), os.pipe()
    os.close(unread)
    # This parent stands for the spawner, which adopts the forks.
    adopting = """if True:
        import ctypes, os, sys
        ctypes.CDLL(None).prctl(36, 1, 0, 0, 0)
        if os.fork() == 0:
            os.dup2(0, 3)
            os.execv(sys.executable, [sys.executable, sys.argv[1]])
        os.close(0)
        try:
            while True:
                os.wait()
        except ChildProcessError:
            pass"""
    channel.send({"argv": argv, "modules": ["textwrap"], "ignored": [], "blocked": []})
    if gone == "before the imports":
        channel.close()
    command = [sys.executable, "-c", adopting, str(Path(wire.__file__).with_name("zygote.py"))]
    with theirs:
        parent = subprocess.Popen(command, stdin=theirs, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    if gone != "before the imports":
        while {"is": "ready"} not in [body for body, _ in channel.receive()]:
            assert select.select([channel], [], [], LIMIT_S)[0]
        asked, of_reserve = connected() if "reserve" in gone else (channel, theirs)
        if asked is not channel:
            channel.post({"reserve": True}, [of_reserve.fileno(), reserve_fd])
        asked.post({"argv": argv}, [start_fd])
        for it in (of_reserve, asked, channel):
            it.close()
    assert parent.communicate(timeout=LIMIT_S)[0].decode() == ""
    for fd in (start_fd, read, reserve_fd):
        os.close(fd)


def test_a_missing_torch_is_no_error(tmp_path: Path) -> None:
    bare = script(tmp_path / "python", ["#!/bin/sh", f'exec {sys.executable} -S "$@"'])
    bare.chmod(0o755)

    async def story() -> None:
        async with warm(tmp_path, "torch", python=str(bare)) as n:
            assert (await n.fact(ZygoteEnded)).missing

    asyncio.run(story())


def test_a_missing_python_is_named(tmp_path: Path) -> None:
    async def story() -> None:
        async with warm(tmp_path, python="/no/such/python") as n:
            assert "cannot run /no/such/python" in (await n.fact(ZygoteEnded)).text

    asyncio.run(story())


def test_a_new_spawner_has_its_own_zygote(tmp_path: Path) -> None:
    async def story() -> None:
        async with warm(tmp_path) as n:
            await n.ready()
            first = await n.zygote_pid()
            os.kill(n.supervisor.spawner_pid, signal.SIGKILL)
            await n.fact(SpawnerEnded)
            await n.ready()
            assert await n.zygote_pid() != first

    asyncio.run(story())


def test_only_the_zygotes_imports_see_that_the_thread_of_ucx_is_off(tmp_path: Path) -> None:
    getenv = "import ctypes; read = lambda: bool(ctypes.CDLL(None).getenv(b'UCX_VFS_ENABLE'))"
    script(tmp_path / "fabric.py", [getenv, "WAS_SET = read()"])

    async def story() -> None:
        async with warm(tmp_path, "fabric", env={"PYTHONPATH": str(tmp_path)}) as n:
            asks = n.script("asks.py", "import fabric, sys", "sys.exit(10 * fabric.WAS_SET + fabric.read())")
            await n.supervisor.spawn("r1", [n.forked(0, asks, PYTHONPATH=str(tmp_path))])
            assert (await n.fact(WorkerExited)).exit_code == 10

    asyncio.run(story())


@pytest.mark.parametrize("name", ["sitecustomize", "torch"])
def test_threads_that_forked_workers_would_lack_are_explained(tmp_path: Path, name: str) -> None:
    """They are started before the script, or by torch, whose profiler's daemon has some."""
    lines = ["import threading, time", "threading.Thread(target=time.sleep, args=[3600], daemon=True).start()"]
    script(tmp_path / f"{name}.py", lines)

    async def story() -> None:
        async with warm(tmp_path, "torch", env={"PYTHONPATH": str(tmp_path)}) as n:
            asks = n.script("asks.py", "import sys, threading", "sys.exit(threading.active_count())")
            await n.supervisor.spawn("r1", [n.forked(0, asks, PYTHONPATH=str(tmp_path))])
            assert re.search("would lack: `.+`\nturn that thread off", (await n.fact(ZygoteEnded)).text)
            assert (await n.fact(WorkerExited)).exit_code == (2 if name == "sitecustomize" else 1)

    asyncio.run(story())


# ---------------------------------------------------------------------------------------------------- what is too late

# Exits with 0 in its own process, and with 1 in one that was forked from the zygote.
IS_FORKED = ["import gc, sys", "sys.exit(gc.get_freeze_count() > 0)"]


async def run(n: WarmNode, round_uid: str, path: Path) -> tuple[int, str]:
    """Run a script. Return its exit code and its stderr."""
    err = n.folder / f"{round_uid}.err"
    command = n.forked(0, path)
    with err.open("w") as file:
        await n.supervisor.spawn(round_uid, [replace(command, stderr=file.fileno())])
    return (await n.fact(WorkerExited)).exit_code, err.read_text()


def test_a_script_that_sets_a_variable_too_late_runs_in_a_new_process(tmp_path: Path) -> None:
    (tmp_path / "settings.py").write_text('import os; os.environ["TORCH_SHOW_CPP_STACKTRACES"] = "1"')
    worker = script(tmp_path / "worker.py", ["import settings, torch", *IS_FORKED])

    async def story() -> None:
        async with warm(tmp_path, "torch") as n:
            assert "worker.py sets TORCH_SHOW_CPP_STACKTRACES" in (await n.fact(ZygoteEnded)).text
            assert await run(n, "r1", worker) == (0, "")

    asyncio.run(story())


@pytest.mark.slow
def test_a_variable_that_is_not_in_the_source_ends_the_fork(tmp_path: Path) -> None:
    async def story() -> None:
        async with warm(tmp_path, "torch") as n:
            sets = 'import os; os.environ["TORCH_SHOW_CPP_" + "STACKTRACES"] = "1"; import torch'
            worker = n.script("worker.py", sets, *IS_FORKED)
            code, text = await run(n, "r1", worker)
            assert code == 1
            assert "the script sets TORCH_SHOW_CPP_STACKTRACES too late" in text

    asyncio.run(story())


@pytest.mark.slow
def test_a_script_that_uses_one_processor_has_one_thread(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("OMP_NUM_THREADS", "MKL_NUM_THREADS"):
        monkeypatch.delenv(name, raising=False)

    async def story() -> None:
        async with warm(tmp_path, "torch") as n:
            takes = "import os, sys; os.sched_setaffinity(0, {min(os.sched_getaffinity(0))}); import torch"
            worker = n.script("worker.py", takes, "sys.exit(torch.get_num_threads())")
            assert await run(n, "r1", worker) == (1, "")

    asyncio.run(story())


def test_a_script_with_its_own_numpy_ends_the_fork(tmp_path: Path) -> None:
    (tmp_path / "vendored").mkdir()
    for folder, value in ((tmp_path, 1), (tmp_path / "vendored", 2)):
        script(folder / "numpy.py", [f"VALUE = {value}", "class random:", "    seed = staticmethod(int)"])

    async def story() -> None:
        async with warm(tmp_path, "textwrap", "numpy") as n:
            path = f"import sys; sys.path.insert(0, {str(tmp_path / 'vendored')!r}); import numpy"
            worker = n.script("worker.py", path, "sys.exit(10 + numpy.VALUE)")
            code, text = await run(n, "r1", worker)
            assert code == 1
            assert "the script has its own numpy" in text

    asyncio.run(story())


def test_a_preloaded_module_that_reads_a_variable_of_the_worker_is_imported_again(tmp_path: Path) -> None:
    async def story() -> None:
        async with warm(tmp_path, "textwrap", "fine", "user", "settings") as n:
            asks = ["import os, sys", "os.environ['MODE'] = 'fast'", "import fine, user"]
            right = "[fine.PID == os.getpid(), user.MODE, settings.RANK] == [False, 'fast', '3']"
            worker = n.script("worker.py", *asks, "import settings", f"sys.exit(not {right})")
            await n.supervisor.spawn("r1", [n.forked(0, worker, RANK="3")])
            assert (await n.fact(WorkerExited)).exit_code == 0

    script(tmp_path / "fine.py", ["import os", "PID = os.getpid()"])
    script(tmp_path / "settings.py", ["import os", "MODE, RANK = os.environ.get('MODE'), os.environ.get('RANK')"])
    script(tmp_path / "user.py", ["import settings", "MODE = settings.MODE"])
    asyncio.run(story())


# ---------------------------------------------------------------------------------------------------- while it is busy


def test_a_round_that_waits_for_the_zygote_can_be_withdrawn_and_otherwise_starts_later(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "gate")
    script(tmp_path / "slow.py", [f"open({str(tmp_path / 'gate')!r}).read()"])

    async def story() -> None:
        async with warm(tmp_path, "slow") as n:
            exits = n.script("exits.py", "raise SystemExit(4)")
            await n.supervisor.begin_helper("h", [sys.executable, str(exits)], n.env(), fork=True)
            spawn = asyncio.create_task(n.supervisor.spawn("r1", [n.forked(0, exits)]))
            await until(lambda: n.supervisor.alive() == 1, "the worker is ordered")
            n.supervisor.withdraw()
            with pytest.raises(WorkerSpawnError, match="stopped before it was started"):
                await spawn
            assert await n.supervisor.stop(grace_s=HOUR_S) == 0
            assert n.facts.empty()
            await in_thread((tmp_path / "gate").write_text, "open")
            assert await n.fact(HelperEnded) == HelperEnded(name="h", exit_code=4, signal=0)
            await n.supervisor.spawn("r2", [n.forked(0, exits)])
            assert (await n.fact(WorkerExited)).exit_code == 4

    asyncio.run(story())


def test_a_hanging_zygote_delays_no_stop(tmp_path: Path) -> None:
    async def story() -> None:
        async with warm(tmp_path) as n:
            sleeper = n.script("sleeper.py", *SLEEP)
            await n.ready()
            pid = await n.zygote_pid()
            os.kill(pid, signal.SIGSTOP)
            await until(lambda: state(pid) == "T", "it is stopped")
            spawn = asyncio.create_task(n.supervisor.spawn("r1", [n.forked(0, sleeper)]))
            await until(lambda: n.supervisor.alive() == 1, "the worker is ordered")
            stop = asyncio.create_task(n.supervisor.stop(grace_s=0.0))
            with pytest.raises(WorkerSpawnError, match="stopped before it was started"):
                await aio.wait_for(spawn, LIMIT_S)
            assert await stop == 0
            assert (await n.fact(ZygoteEnded)).text == "signal 9 (SIGKILL)"

    asyncio.run(story())


# ---------------------------------------------------------------------------------------------------- the command


@pytest.mark.slow
def test_rdzvrun_warns_once_of_a_refused_module(jobs: JobHarness) -> None:
    module = script(jobs.directory / "starts_a_thread.py", ["import threading, time"])
    module.write_text(module.read_text() + "threading.Thread(target=time.sleep, args=[3600], daemon=True).start()\n")
    hello = script(jobs.directory / "hello.py", ["import os", "print('hello from', os.environ['RANK'])"])
    node = jobs.run("a", "--start-method=zygote", "--nproc-per-node=2", "--preload=starts_a_thread", str(hello))
    assert node.ends() == 0
    warnings = [line for line in node.lines() if "not preloaded" in line]
    assert len(warnings) == 1
    assert "--preload starts_a_thread: it starts 1 thread(s)" in warnings[0]
    assert node.text().count("hello from") == 2


@pytest.mark.slow
def test_a_worker_is_found_by_the_name_of_its_script(jobs: JobHarness) -> None:
    sleeper = script(jobs.directory / "my training.py", SLEEP)
    node = jobs.run("a", "--start-method=zygote", str(sleeper), "--lr", "0.1")
    name = f"{sleeper} --lr 0.1".encode()

    def found() -> list[int]:
        return [pid for pid in marked(jobs.mark) if b"-u " + name in cmdline(pid).replace(b"\0", b" ")]

    [pid] = jobs.until(found, "the worker runs")
    os.kill(pid, signal.SIGKILL)
    assert node.ends() == 128 + signal.SIGKILL
