"""How the supervisor ends workers and their children: on request, at a deadline, and with the lease."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import time
from pathlib import Path

import pytest

from rdzv.node.processes.facts import LeftBehind, SpawnerEnded, WorkerExited
from tests.support.e2e import difficult_worker
from tests.support.e2e.processes_harness import cmdline, comm, marked, node, state, until
from tests.support.paths import ROOT

DIFFICULT = ROOT / "tests/support/e2e/difficult_worker.py"
HOUR_S = 3600.0
LEASE_S = 4.0  # enough for a renewal on a busy machine
SLEEP = "import time; time.sleep(3600)"


# ---------------------------------------------------------------------------------------------------- stopping


@pytest.mark.parametrize("wishes", [[], ["deaf"], ["stopped"]])
def test_stop_leaves_only_helpers(wishes: list[str]) -> None:
    async def story() -> None:
        async with node() as n:
            helper = await n.supervisor.start_helper("h", [sys.executable, "-c", SLEEP], n.env())
            await n.supervisor.spawn("r1", [n.worker(rank, sys.executable, DIFFICULT, *wishes) for rank in range(2)])
            await until(lambda: len(marked(n.mark)) >= 2 * difficult_worker.PROCESSES + 1, "all have started")
            if "stopped" in wishes:
                pids = n.supervisor.pids().values()
                await until(lambda: {state(pid) for pid in pids} == {"T"}, "the workers are stopped")
            assert await n.supervisor.stop(signal=signal.SIGTERM, grace_s=0.2) == 0
            assert (n.supervisor.alive(), marked(n.mark)) == (0, [helper.pid])
            ends = [await n.fact(WorkerExited) for _ in range(2)]
            assert {end.local_rank for end in ends} == {0, 1}
            if wishes:
                assert {end.signal for end in ends} == {signal.SIGKILL}
            else:
                assert {end.signal for end in ends} == {signal.SIGTERM}
            assert n.facts.empty()

    asyncio.run(story())


def test_a_worker_may_end_in_its_own_way_within_the_grace(tmp_path: Path) -> None:
    code = "import signal, sys, time; signal.signal(signal.SIGUSR1, lambda *_: sys.exit(7)); print('up', flush=True)\n"

    async def story() -> None:
        async with node() as n:
            with (tmp_path / "out").open("w") as out:
                command = n.python(0, code + "while True: time.sleep(60)")
                command = type(command)(local_rank=0, argv=command.argv, env=command.env, stdout=out.fileno())
                await n.supervisor.spawn("r1", [command])
            await until(lambda: (tmp_path / "out").read_text(), "the worker has its handler")
            assert await n.supervisor.stop(signal=signal.SIGUSR1, grace_s=HOUR_S) == 0
            assert (await n.fact(WorkerExited)).exit_code == 7

    asyncio.run(story())


def test_a_stopped_worker_can_still_react_to_the_signal() -> None:
    async def story() -> None:
        async with node() as n:
            await n.supervisor.spawn("r1", [n.worker(0, "sleep", "3600")])
            pid = n.supervisor.pids()[0]
            os.kill(pid, signal.SIGSTOP)
            await until(lambda: state(pid) == "T", "the worker is stopped")
            assert await n.supervisor.stop(grace_s=HOUR_S) == 0
            assert (await n.fact(WorkerExited)).signal == signal.SIGTERM

    asyncio.run(story())


def test_skip_grace_kills_at_once() -> None:
    async def story() -> None:
        async with node() as n:
            await n.supervisor.spawn("r1", [n.worker(0, sys.executable, DIFFICULT, "deaf")])
            await until(lambda: len(marked(n.mark)) >= difficult_worker.PROCESSES, "all have started")
            n.supervisor.skip_grace()  # without a stop in progress nothing happens
            stop = asyncio.create_task(n.supervisor.stop(signal=signal.SIGTERM, grace_s=HOUR_S))
            # The reply to a later request shows that the stop has begun, and that it does not block the spawner.
            helper = await n.supervisor.start_helper("h", ["true"], n.env())
            assert not stop.done()
            with pytest.raises(RuntimeError, match="being stopped"):
                await n.supervisor.spawn("r2", [n.worker(0, "true")])
            n.supervisor.skip_grace()
            assert await stop == 0
            assert set(marked(n.mark)) <= {helper.pid}

    asyncio.run(story())


def test_a_second_stop_joins_the_first_and_the_shorter_grace_counts() -> None:
    async def story() -> None:
        async with node() as n:
            await n.supervisor.spawn("r1", [n.worker(0, sys.executable, DIFFICULT, "deaf")])
            await until(lambda: len(marked(n.mark)) >= difficult_worker.PROCESSES, "all have started")
            first = asyncio.create_task(n.supervisor.stop(signal=signal.SIGTERM, grace_s=HOUR_S))
            await asyncio.sleep(0)
            assert await n.supervisor.stop(signal=signal.SIGTERM, grace_s=0.0) == 0
            assert await first == 0
            assert await n.supervisor.stop(grace_s=0.0) == 0, "stopping without workers is no error"

    asyncio.run(story())


def test_children_of_a_dead_worker_have_a_short_time_when_the_next_round_waits() -> None:
    """DataLoader processes of a dead worker end without a signal. Those that ignore SIGTERM are killed soon."""

    async def story() -> None:
        async with node() as n:
            await n.supervisor.spawn("r1", [n.worker(0, sys.executable, DIFFICULT)])
            await until(lambda: len(marked(n.mark)) >= difficult_worker.PROCESSES, "all have started")
            dead = n.supervisor.pids()[0]
            os.kill(dead, signal.SIGKILL)
            assert (await n.fact(WorkerExited)).signal == signal.SIGKILL
            await until(lambda: len(_group(n.mark, dead)) <= 1, "its group ends, except for a deaf process")
            assert await n.supervisor.stop(grace_s=HOUR_S, next_round=True) == 0
            assert marked(n.mark) == []

    asyncio.run(story())


def test_workers_that_are_kept_go_on_with_their_children() -> None:
    async def story() -> None:
        async with node() as n:
            await n.supervisor.spawn("r1", [n.worker(rank, sys.executable, DIFFICULT) for rank in range(2)])
            await until(lambda: len(marked(n.mark)) >= 2 * difficult_worker.PROCESSES, "all have started")
            dead, kept = n.supervisor.pids().values()
            # Some children are in the group only until they have made their own session.
            # Those that stay ignore SIGTERM only when they have their name.
            await until(
                lambda: all(set(map(comm, _group(n.mark, pid))) == {difficult_worker.NAME} for pid in (dead, kept)),
                "both groups are final",
            )
            theirs = set(_group(n.mark, kept))
            os.kill(dead, signal.SIGKILL)
            assert (await n.fact(WorkerExited)).local_rank == 0
            assert await n.supervisor.stop(grace_s=HOUR_S, next_round=True, keep={1}) == 0
            assert _group(n.mark, dead) == []
            await n.supervisor.spawn("r2", [n.worker(0, "sleep", "3600")], survivors={1})
            assert set(_group(n.mark, kept)) == theirs
            assert (await n.fact(LeftBehind)).names, "of the dead worker"
            os.kill(kept, signal.SIGKILL)
            end = await n.fact(WorkerExited)
            assert (end.round_uid, end.local_rank) == ("r2", 1)

    asyncio.run(story())


# It starts a child that ends slowly, in its group or in its own session, and ends when it is asked to.
PARENT = """
import os, signal, sys, time
reader, writer = os.pipe()
if os.fork() == 0:
    if sys.argv[2] == "session":
        os.setsid()
    def finish(*_):
        open(sys.argv[1] + ".asked", "w").close()
        while not os.path.exists(sys.argv[1] + ".finish"):
            time.sleep(0.01)
        open(sys.argv[1], "w").write("saved")
        os._exit(0)
    signal.signal(signal.SIGTERM, finish)
    os.write(writer, b"x")
    while True:
        time.sleep(60)
os.read(reader, 1)
def save(*_):
    if os.path.exists(sys.argv[1] + ".asked"):
        os._exit(3)  # its child was not asked first
    sys.exit(0)
signal.signal(signal.SIGTERM, save)
print("up", flush=True)
if sys.argv[3] == "succeeds":
    sys.exit(0)
while True:
    time.sleep(60)
"""


@pytest.mark.parametrize("where", ["group", "session"])
@pytest.mark.parametrize("how", ["succeeds", "is stopped"])
def test_children_of_a_worker_may_finish_after_it_within_the_grace(tmp_path: Path, where: str, how: str) -> None:
    """These are uploaders, checkpoint writers and data loaders. They receive the signal after the worker, with the same
    deadline."""
    saved, asked, finish = tmp_path / "saved", tmp_path / "saved.asked", tmp_path / "saved.finish"

    async def story() -> None:
        async with node() as n:
            with (tmp_path / "out").open("w") as out:
                command = n.worker(0, sys.executable, "-c", PARENT, str(saved), where, how)
                command = type(command)(local_rank=0, argv=command.argv, env=command.env, stdout=out.fileno())
                await n.supervisor.spawn("r1", [command])
            await until(lambda: (tmp_path / "out").read_text(), "the worker is up")
            if how == "succeeds":
                assert (await n.fact(WorkerExited)).exit_code == 0
            stop = asyncio.create_task(n.supervisor.stop(signal=signal.SIGTERM, grace_s=HOUR_S))
            await until(lambda: asked.exists(), "the child must end")
            if how != "succeeds":
                assert (await n.fact(WorkerExited)).exit_code == 0, "the worker received the signal first, and alone"
            left = await n.fact(LeftBehind)
            assert "pid" in left.names[0]
            assert HOUR_S - 60 < left.kill_s <= HOUR_S
            assert not stop.done()
            finish.touch()
            assert await stop == 0
            assert saved.read_text() == "saved"
            assert marked(n.mark) == []

    asyncio.run(story())


def test_at_the_deadline_remaining_children_are_killed() -> None:
    async def story() -> None:
        async with node() as n:
            await n.supervisor.spawn("r1", [n.worker(0, sys.executable, DIFFICULT)])
            await until(lambda: len(marked(n.mark)) >= difficult_worker.PROCESSES, "all have started")
            assert await n.supervisor.stop(signal=signal.SIGTERM, grace_s=0.5) == 0
            assert marked(n.mark) == []

    asyncio.run(story())


def _group(mark: str, leader: int) -> list[int]:
    members = []
    for pid in marked(mark):
        try:
            if os.getpgid(pid) == leader:
                members.append(pid)
        except ProcessLookupError:
            continue
    return members


# ---------------------------------------------------------------------------------------------------- leases


def boottime() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def test_at_the_end_of_the_lease_all_workers_are_killed_though_launcher_and_spawner_are_stopped() -> None:
    async def story() -> None:
        async with node(has_worker_lease=True) as n:
            warden = n.supervisor
            warden.set_lease_end(boottime() + HOUR_S)
            await warden.spawn("r1", [n.worker(0, sys.executable, DIFFICULT, "deaf", "stopped")])
            await until(lambda: len(marked(n.mark)) >= difficult_worker.PROCESSES, "all have started")
            os.kill(warden.spawner_pid, signal.SIGSTOP)
            ends_at = boottime() + 1.0
            warden.set_lease_end(ends_at)
            # This event loop is the launcher, which is stopped while the loop does not run.
            while marked(n.mark):
                assert boottime() < ends_at + 60
                time.sleep(0.01)  # noqa: ASYNC251
            assert boottime() >= ends_at
            assert (await n.fact(SpawnerEnded)).by_lease
            end = await n.fact(WorkerExited)
            assert end.signal == signal.SIGKILL
            assert await warden.stop(grace_s=HOUR_S) == 0
            warden.set_lease_end(None)
            await warden.spawn("r2", [n.python(0, "pass")])  # a new spawner
            assert (await n.fact(WorkerExited)).exit_code == 0

    asyncio.run(story())


def test_a_renewed_or_lifted_lease_kills_no_worker() -> None:
    async def story() -> None:
        async with node(has_worker_lease=True) as n:
            helper = await n.supervisor.start_helper("h", [sys.executable, "-c", SLEEP], n.env())
            ends_at = boottime() + LEASE_S
            n.supervisor.set_lease_end(ends_at)
            await n.supervisor.spawn("r1", [n.worker(0, "sleep", "3600")])
            for later in (ends_at + LEASE_S, None):
                n.supervisor.set_lease_end(later)
                await asyncio.sleep(ends_at + 0.5 - boottime())  # until the replaced lease is over
                assert state(helper.pid) not in ("", "Z")
                assert n.supervisor.alive() == 1
                ends_at = later

    asyncio.run(story())


def test_without_a_lease_the_keeper_has_no_pipe_and_no_timer() -> None:
    async def story() -> None:
        async with node() as n:
            argv = cmdline(n.supervisor.keeper_pid).split(b"\0")
            assert len([word for word in argv if word.isdigit()]) == 2  # the socket, and the limit of open files
            n.supervisor.set_lease_end(boottime() - 1.0)  # and no process listens
            await n.supervisor.spawn("r1", [n.python(0, "pass")])
            assert (await n.fact(WorkerExited)).exit_code == 0

    asyncio.run(story())
