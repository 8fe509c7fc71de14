"""The supervisor and its spawner, with real processes."""

from __future__ import annotations

import asyncio
import json
import os
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from rdzv.node.processes import supervisor
from rdzv.node.processes.facts import HelperEnded, SpawnerEnded, WorkerExited, WorkerSpawnError
from rendezvousd.common import aio
from tests.support.e2e import difficult_worker, harness
from tests.support.e2e.processes_harness import LIMIT_S, fds, marked, node, own_descriptors, script, state, until
from tests.support.in_thread import in_thread
from tests.support.paths import ROOT

E2E = ROOT / "tests/support/e2e"
DIFFICULT = E2E / "difficult_worker.py"
DRIVER = E2E / "node_driver.py"
PROBE = E2E / "process_probe.py"
HOUR_S = 3600.0
SLEEP = "import time; time.sleep(3600)"


# ---------------------------------------------------------------------------------------------------- starting


def test_exits_are_reported_with_code_signal_and_time() -> None:
    async def story() -> None:
        async with node() as n:
            loop = asyncio.get_running_loop()
            before = loop.time()
            codes = [
                "pass",
                "raise SystemExit(3)",
                "import os; os.abort()",
                "import os; os.kill(os.getpid(), 9)",
                "import os; os._exit(255)",
            ]
            await n.supervisor.spawn("r1", [n.python(rank, code) for rank, code in enumerate(codes)])
            ends = {}
            for _ in codes:
                end = await n.fact(WorkerExited)
                assert end.round_uid == "r1"
                assert before <= end.at <= loop.time()
                ends[end.local_rank] = (end.exit_code, end.signal)
            assert ends == {0: (0, 0), 1: (3, 0), 2: (0, signal.SIGABRT), 3: (0, signal.SIGKILL), 4: (255, 0)}
            assert n.supervisor.alive() == 0

    asyncio.run(story())


def test_a_survivor_that_dies_before_its_next_round_begins_is_reported_for_it() -> None:
    async def story() -> None:
        async with node() as n:
            await n.supervisor.spawn("r1", [n.python(rank, SLEEP) for rank in range(2)])
            os.kill(n.supervisor.pids()[1], signal.SIGKILL)
            assert (await n.fact(WorkerExited)).round_uid == "r1"
            await n.supervisor.spawn("r2", [], survivors={0, 1})
            end = await n.fact(WorkerExited)
            assert (end.round_uid, end.local_rank, end.signal) == ("r2", 1, signal.SIGKILL)

    asyncio.run(story())


def test_alive_and_pids_follow_the_workers() -> None:
    async def story() -> None:
        async with node() as n:
            await n.supervisor.spawn("r1", [n.python(rank, SLEEP) for rank in range(2)])
            pids = n.supervisor.pids()
            # Its exec is known to have succeeded shortly before its environment can be read.
            await until(lambda: sorted(pids.values()) == sorted(marked(n.mark)), "they are those that were started")
            os.kill(pids[1], signal.SIGKILL)
            end = await n.fact(WorkerExited)
            assert (end.local_rank, n.supervisor.alive(), n.supervisor.pids()) == (1, 1, {0: pids[0]})

    asyncio.run(story())


@pytest.mark.parametrize(
    ("program", "text"),
    [
        ("missing", "No such file or directory"),
        ("forbidden", "Permission denied"),
        ("orphaned", "interpreter"),
        ("nonsense", "Exec format error"),
    ],
)
def test_a_program_that_cannot_run_is_named_and_no_process_remains(tmp_path: Path, program: str, text: str) -> None:
    script(tmp_path / "forbidden", ["#!/bin/sh"])
    script(tmp_path / "orphaned", ["#!/no/such/interpreter"]).chmod(0o755)
    script(tmp_path / "nonsense", ["no first line"]).chmod(0o755)

    async def story() -> None:
        async with node() as n:
            with pytest.raises(WorkerSpawnError, match=text) as caught:
                await n.supervisor.spawn("r1", [n.python(0, SLEEP), n.worker(1, tmp_path / program)])
            assert caught.value.local_rank == 1
            assert str(tmp_path / program) in caught.value.text
            assert (n.supervisor.alive(), marked(n.mark)) == (0, [])
            # The failed round never existed, so the first fact is of the next one.
            await n.supervisor.spawn("r2", [n.worker(0, "true")])
            assert (await n.fact(WorkerExited)).round_uid == "r2"

    asyncio.run(story())


def test_a_descriptor_that_is_not_open_fails_its_worker() -> None:
    async def story() -> None:
        async with node() as n:
            reader, writer = os.pipe()
            os.close(reader)
            os.close(writer)
            command = n.worker(0, "true")
            closed = type(command)(local_rank=0, argv=command.argv, env=command.env, stdout=writer)
            with pytest.raises(WorkerSpawnError, match="Bad file descriptor"):
                await n.supervisor.spawn("r1", [closed])

    asyncio.run(story())


@pytest.mark.parametrize("shell", ["", "trap '' HUP INT; umask 027; ulimit -Sn 300; cd /; exec 7</dev/null;"])
def test_a_worker_starts_as_from_the_shell(tmp_path: Path, shell: str) -> None:
    """Even if the launcher runs under nohup, in the background, or with a low limit of open files."""

    def run(name: str, *words: object) -> dict[str, object]:
        command = shlex.join(map(str, [sys.executable, *words, tmp_path / name]))
        env = {b"ODD": b"\xff\xfe=\xe9", **os.environb, b"PYTHONPATH": os.fsencode(os.pathsep.join(sys.path))}
        subprocess.run(["bash", "-c", shell + command], check=True, env=env, stdin=subprocess.DEVNULL)
        seen: dict[str, object] = json.loads((tmp_path / name).read_text())
        return seen

    worker = run("worker", DRIVER, "run", sys.executable, "-u", PROBE)
    plain = run("plain", "-u", PROBE)
    assert worker.pop("leads")
    plain.pop("leads")
    for words in (worker.pop("argv"), worker.pop("orig_argv"), plain.pop("argv"), plain.pop("orig_argv")):
        assert isinstance(words, list)
        assert words[-2] == str(PROBE)
    if "7<" in shell:  # another process inherits the shell's open descriptors; a worker only its stdio
        inherited = plain["fds"]
        assert isinstance(inherited, list)
        inherited.remove(7)
    assert worker == plain


# ---------------------------------------------------------------------------------------------------- helpers


def test_a_helper_gets_its_descriptors_and_no_others() -> None:
    code = "import os, json; os.write(3, json.dumps([os.readlink(f'/proc/self/fd/{n}') for n in range(5)]).encode())"

    async def story() -> None:
        async with node() as n:
            reader, writer = os.pipe()
            try:
                await n.supervisor.start_helper("h", [sys.executable, "-c", code], n.env(), [writer, reader])
                links = json.loads(await in_thread(os.read, reader, 4096))
            finally:
                os.close(reader)
                os.close(writer)
            assert links[:3] == [os.devnull] * 3
            assert links[3] == links[4], "both ends of one pipe"
            end = await n.fact(HelperEnded)
            assert end == HelperEnded(name="h", exit_code=0, signal=0)

    asyncio.run(story())


def test_only_an_unrequested_end_of_a_helper_is_a_fact() -> None:
    async def story() -> None:
        async with node() as n:
            argv = [sys.executable, "-c", SLEEP]
            helper = await n.supervisor.start_helper("h", argv, n.env())
            with pytest.raises(ValueError, match="'h'"):
                await n.supervisor.start_helper("h", argv, n.env())
            os.kill(helper.pid, signal.SIGKILL)
            assert await n.fact(HelperEnded) == HelperEnded(name="h", exit_code=0, signal=signal.SIGKILL)
            await n.supervisor.start_helper("h", argv, n.env())
            await n.supervisor.stop_helper("h")
            await n.supervisor.stop_helper("h")
            assert marked(n.mark) == []
            await n.supervisor.spawn("r1", [n.worker(0, "true")])
            await n.fact(WorkerExited)
            assert n.facts.empty()

    asyncio.run(story())


@pytest.mark.parametrize("loop_steps", range(4))
def test_the_end_of_a_helper_is_not_reported_after_it_was_replaced(loop_steps: int) -> None:
    """The end is unread, read or delivered by then. A late fact would look like the end of the new helper."""

    async def story() -> None:
        async with node() as n:
            old = await n.supervisor.start_helper("h", ["sleep", "3600"], n.env())
            os.kill(old.pid, signal.SIGKILL)
            harness.until(lambda: not state(old.pid), "it has ended")  # blocks the loop
            for _ in range(loop_steps):
                await asyncio.sleep(0)
            if not n.facts.empty():
                assert n.facts.get_nowait() == HelperEnded(name="h", exit_code=0, signal=signal.SIGKILL)
            await n.supervisor.stop_helper("h")
            await n.supervisor.start_helper("h", ["sh", "-c", "exit 3"], n.env())
            assert await n.fact(HelperEnded) == HelperEnded(name="h", exit_code=3, signal=0)

    asyncio.run(story())


# ---------------------------------------------------------------------------------------------------- deaths above


def test_a_killed_spawner_ends_all_its_processes_and_the_next_one_serves() -> None:
    async def story() -> None:
        async with node() as n:
            await n.supervisor.start_helper("h", [sys.executable, "-c", SLEEP], n.env())
            await n.supervisor.spawn("r1", [n.worker(rank, sys.executable, DIFFICULT, "deaf") for rank in range(2)])
            await until(lambda: len(marked(n.mark)) >= 2 * difficult_worker.PROCESSES + 1, "all have started")
            dead = n.supervisor.spawner_pid
            os.kill(dead, signal.SIGKILL)
            death = await n.fact(SpawnerEnded)
            assert "SIGKILL" in death.text
            assert not death.by_lease
            ends = [await n.facts.get() for _ in range(3)]
            assert marked(n.mark) == [], "their ends are reported when they and all their descendants have ended"
            assert HelperEnded(name="h", exit_code=0, signal=signal.SIGKILL) in ends
            assert {(e.local_rank, e.signal) for e in ends if isinstance(e, WorkerExited)} == {(0, 9), (1, 9)}
            await n.supervisor.spawn("r2", [n.worker(0, "true")])
            assert (await n.fact(WorkerExited)).round_uid == "r2"
            assert n.supervisor.spawner_pid not in (0, dead)

    asyncio.run(story())


def test_a_spawner_that_dies_during_a_request_fails_the_request() -> None:
    async def story() -> None:
        async with node() as n:
            os.kill(n.supervisor.spawner_pid, signal.SIGSTOP)
            spawn = asyncio.create_task(n.supervisor.spawn("r1", [n.worker(0, "true")]))
            await until(lambda: n.supervisor.alive() == 1, "the worker is ordered")
            os.kill(n.supervisor.spawner_pid, signal.SIGKILL)
            with pytest.raises(WorkerSpawnError, match="spawner"):
                await spawn
            await n.fact(SpawnerEnded)
            assert n.supervisor.alive() == 0

            await n.supervisor.spawn("r2", [n.worker(0, sys.executable, DIFFICULT, "deaf")])
            await until(lambda: len(marked(n.mark)) >= difficult_worker.PROCESSES, "all have started")
            stop = asyncio.create_task(n.supervisor.stop(grace_s=HOUR_S))
            await asyncio.sleep(0)
            os.kill(n.supervisor.spawner_pid, signal.SIGKILL)
            assert await stop == 0
            assert marked(n.mark) == []

    asyncio.run(story())


def test_signals_meant_for_a_launcher_do_not_end_the_spawner() -> None:
    async def story() -> None:
        async with node() as n:
            for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT):
                os.kill(n.supervisor.spawner_pid, number)
            await n.supervisor.spawn("r1", [n.worker(0, "true")])
            assert (await n.fact(WorkerExited)).exit_code == 0

    asyncio.run(story())


@pytest.mark.smoke
@pytest.mark.parametrize("wishes", [[], ["deaf", "stopped"]])
def test_a_killed_launcher_leaves_no_process(wishes: list[str]) -> None:
    async def story() -> None:
        mark = f"launcher-{os.getpid()}-{'-'.join(wishes)}"
        env = {**os.environ, "RDZV_TEST_MARK": mark, "PYTHONPATH": os.pathsep.join(sys.path)}
        argv = [sys.executable, str(DRIVER), "wait", sys.executable, str(DIFFICULT), *wishes]
        driver = await asyncio.create_subprocess_exec(*argv, env=env, stdout=subprocess.PIPE)
        assert driver.stdout is not None
        spawner = int(await driver.stdout.readline())
        await until(lambda: len(marked(mark)) >= difficult_worker.PROCESSES + 2, "all have started")
        assert spawner in marked(mark)
        driver.kill()
        await driver.wait()
        await until(lambda: not marked(mark), "everything is gone, the spawner last")

    asyncio.run(story())


# ---------------------------------------------------------------------------------------------------- in the long run


def test_rounds_leave_no_descriptors_behind() -> None:
    async def story() -> None:
        async with node() as n:

            async def round_trip(uid: str) -> tuple[set[tuple[str, str]], int]:
                await n.supervisor.spawn(uid, [n.worker(rank, "sleep", "3600") for rank in range(2)])
                assert await n.supervisor.stop(grace_s=HOUR_S) == 0
                for _ in range(2):
                    assert (await n.fact(WorkerExited)).signal == signal.SIGTERM
                with pytest.raises(WorkerSpawnError):
                    await n.supervisor.spawn(uid, [n.worker(0, "/no/such/program")])
                return own_descriptors(), fds(n.supervisor.spawner_pid)

            first = await round_trip("first")
            for number in range(40):
                last = await round_trip(f"r{number}")
            assert last[0] - first[0] == set()
            assert last[1] == first[1]

    asyncio.run(story())


def test_closing_ends_all_processes_and_releases_everything() -> None:
    async def story() -> None:
        before = own_descriptors()
        async with node() as n:
            await n.supervisor.start_helper("h", [sys.executable, "-c", SLEEP], n.env())
            await n.supervisor.spawn("r1", [n.worker(0, sys.executable, DIFFICULT, "deaf")])
            await until(lambda: len(marked(n.mark)) >= difficult_worker.PROCESSES + 1, "all have started")
            await n.supervisor.close()
            await n.supervisor.close()
            assert (marked(n.mark), n.supervisor.spawner_pid, n.supervisor.alive()) == ([], 0, 0)
            assert n.facts.empty()
            with pytest.raises(WorkerSpawnError, match="closed"):
                await n.supervisor.spawn("r2", [n.worker(0, "true")])
        assert own_descriptors() - before == set()

    asyncio.run(story())


def test_a_hanging_spawner_delays_no_stop(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(supervisor, "STUCK_S", 0.5)

    async def story() -> None:
        async with node() as n:
            await n.supervisor.spawn("r1", [n.worker(0, sys.executable, DIFFICULT, "deaf")])
            await until(lambda: len(marked(n.mark)) >= difficult_worker.PROCESSES, "all have started")
            os.kill(n.supervisor.spawner_pid, signal.SIGSTOP)
            assert await aio.wait_for(n.supervisor.stop(grace_s=0.1), LIMIT_S) == 0
            assert marked(n.mark) == []
            await n.fact(SpawnerEnded)

    asyncio.run(story())
