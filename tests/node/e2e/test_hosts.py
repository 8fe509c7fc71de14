"""Unusual hosts: an old kernel, a /proc of another namespace, a Python that needs PYTHONHOME, a removed directory."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from rdzv.node.processes.facts import SpawnerEnded, WorkerExited
from rendezvousd.common.exit_codes import RUN_AGAIN
from tests.chaos import sandbox
from tests.support.e2e.harness import STAND_IN, TOGETHER, JobHarness
from tests.support.e2e.named_hosts import named_hosts
from tests.support.e2e.processes_harness import cmdline, comm, marked, node, state, until
from tests.support.e2e.speaking import SPEAKER
from tests.support.paths import ROOT

OLD_KERNEL = (sys.executable, str(ROOT / "tests/support/e2e/old_kernel.py"))
PROC_OF_OTHERS = ("unshare", "--pid", "--fork", "--kill-child")
SLEEP = "import time; time.sleep(600)"


def permitted(*command: str) -> None:
    """Skip the test if this system does not permit the command."""
    if subprocess.run([*command, "true"], capture_output=True, check=False).returncode:
        pytest.skip(f"this system does not permit {command[0]}")


def test_a_job_runs_on_an_old_kernel_and_survives_its_spawner(jobs: JobHarness) -> None:
    permitted(*OLD_KERNEL)
    launcher = jobs.run("host", "--standalone", "--max-restarts=1", SPEAKER, "signals", before=OLD_KERNEL)
    jobs.until(lambda: (jobs.directory / "written-0").exists(), "the worker runs")
    (spawner,) = [process for process in jobs.alive() if process.name() == "rdzv-spawner"]
    (jobs.directory / "written-0").unlink()
    spawner.kill()
    launcher.prints("the spawner or its keeper ended unexpectedly")
    jobs.until(lambda: (jobs.directory / "written-0").exists(), "the next worker runs")
    jobs.order("finish")
    assert launcher.ends() == 0


def test_a_proc_of_another_namespace_is_reported_and_not_used(jobs: JobHarness) -> None:
    permitted(*PROC_OF_OTHERS)
    launcher = jobs.run("host", SPEAKER, "both", before=PROC_OF_OTHERS)
    assert launcher.ends() == 0
    launcher.prints("^warning: /proc shows another PID namespace")


def test_no_worker_needs_a_working_directory(jobs: JobHarness) -> None:
    """It may have been removed after the launcher was started."""
    gone = jobs.directory / "gone"
    removed = ("sh", "-c", f'mkdir "{gone}" && cd "{gone}" && rmdir "{gone}" && exec "$@"', "sh")
    launcher = jobs.run("host", "--start-method=zygote", SPEAKER, "both", before=removed)
    assert launcher.ends() == 0
    assert "Traceback" not in launcher.text()
    launcher = jobs.run("host", "script.py", before=removed)
    assert launcher.ends() == 2
    assert "no such file in the working directory, which was removed" in launcher.text()


@pytest.mark.torch(False)
def test_a_program_that_cannot_run_is_named(jobs: JobHarness) -> None:
    launcher = jobs.run("host", "--no-python", "no-such-program", "argument")
    assert launcher.ends() == RUN_AGAIN
    assert "cannot run no-such-program: No such file or directory" in launcher.summary()[0]


def test_a_python_that_does_not_start_without_pythonhome(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A Python that was moved needs it. The test uses ours, which starts, and checks its environment."""
    moved = tmp_path / "python"
    ignores = 'for word; do case "$word" in -E|-I) exit 1;; esac; done'
    moved.write_text(f'#!/bin/sh\n[ -n "$PYTHONHOME" ] || exit 1\n{ignores}\nexec "{sys.executable}" "$@"\n')
    moved.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(moved))
    monkeypatch.setenv("PYTHONHOME", sys.base_prefix)
    monkeypatch.setenv("PYTHONSAFEPATH", "1")  # with it a script does not find the modules beside it

    async def story() -> None:
        async with node() as n:
            await n.supervisor.spawn("r1", [n.worker(0, "true")])
            assert (await n.fact(WorkerExited)).exit_code == 0

    asyncio.run(story())


def test_keeper_and_spawner_have_names() -> None:
    async def story() -> None:
        async with node() as n:
            keeper, spawner = n.supervisor.keeper_pid, n.supervisor.spawner_pid
            await until(lambda: cmdline(keeper).startswith(b"rdzv-keeper:\0"), "the keeper shows its name")
            await until(lambda: cmdline(spawner).startswith(b"rdzv-spawner:\0"), "the spawner shows its name")
            assert (comm(keeper), comm(spawner)) == ("rdzv-keeper", "rdzv-spawner")

    asyncio.run(story())


def test_the_end_of_a_stopped_keeper_is_noticed() -> None:
    async def story() -> None:
        async with node() as n:
            await n.supervisor.spawn("r1", [n.python(0, SLEEP)])
            os.kill(n.supervisor.keeper_pid, signal.SIGSTOP)
            await until(lambda: state(n.supervisor.keeper_pid) == "T", "it is stopped")
            os.kill(n.supervisor.keeper_pid, signal.SIGKILL)
            await n.fact(SpawnerEnded)
            assert (await n.fact(WorkerExited)).signal == signal.SIGKILL
            assert not marked(n.mark)

    asyncio.run(story())


@pytest.mark.torch(False)
def test_an_address_of_another_host_is_not_sent_to_peers(jobs: JobHarness) -> None:
    """It may come from a copied environment file."""
    launcher = jobs.run("host", "--no-python", "sh", "-c", "echo at $MASTER_ADDR.", env={"PET_LOCAL_ADDR": "192.0.2.7"})
    assert launcher.ends() == 0
    launcher.prints("^warning: --local-addr: 192.0.2.7 is not an address of this host; ")
    assert "at 127.0.0.1.\n" in launcher.text()


@pytest.mark.system(sandbox.missing())
@pytest.mark.slow
@pytest.mark.torch(False)
def test_a_head_at_any_address_announces_a_real_one_without_a_default_route(jobs: JobHarness) -> None:
    with named_hosts(jobs.directory, ("head", "node-a")) as (head, other):
        subprocess.run([*head.inside, "ip", "route", "flush", "default"], check=True)
        nodes = [
            jobs.run(
                host.name, "--nnodes=2", f"--node-rank={rank}", f"--master-addr={at}", *STAND_IN, before=host.inside
            )
            for rank, (host, at) in enumerate(((head, "0.0.0.0"), (other, head.address)))
        ]
        jobs.world(2)
        assert {start["env"]["MASTER_ADDR"] for start in jobs.progress(event="start")} == {head.address}
        jobs.order("finish")
        assert [node.ends() for node in nodes] == [0, 0]


@pytest.mark.system(sandbox.missing())
@pytest.mark.slow
def test_a_waiting_host_may_get_another_address(jobs: JobHarness) -> None:
    """Its bootstrap store listened on the old one, and the next round needs it."""
    with named_hosts(jobs.directory, ("head", "node-a", "node-b")) as (head, a, b):
        serve = (sys.executable, "-m", "rendezvousd", "--listen=0.0.0.0:29400", "--insecure")
        daemon = jobs.start("head", *head.inside, *serve)
        waiting = jobs.launch("a", "2", endpoint="head:29400", before=a.inside, worker=TOGETHER)
        waiting.prints("1 of 2 nodes joined")
        new = a.address.rpartition(".")[0] + ".99"
        for verb, address in (("del", a.address), ("add", new)):
            subprocess.run([*a.inside, "ip", "address", verb, f"{address}/24", "dev", "eth0"], check=True)
        other = jobs.launch("b", "2", endpoint="head:29400", before=b.inside, worker=TOGETHER)
        jobs.world(2)
        assert {start["env"]["MASTER_ADDR"] for start in jobs.progress(event="start")} == {new}
        jobs.order("finish")
        assert [node.ends() for node in (waiting, other)] == [0, 0]
        daemon.process.terminate()
        assert daemon.ends() == 0
