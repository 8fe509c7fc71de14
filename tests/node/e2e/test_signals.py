"""Signals to a launcher, its exit codes, and failures that it does not retry."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest

from rdzv.run import STOPPED_BY
from rendezvousd.common.exit_codes import DO_NOT_RUN_AGAIN
from rendezvousd.core.settings import Timing
from tests.support.e2e.harness import RDZVRUN, STAND_IN, JobHarness, LauncherProcess, frozen
from tests.support.e2e.processes_harness import state
from tests.support.e2e.speaking import SPEAKER, start, wait_for_output
from tests.support.ports import free_port
from tests.support.slow import slow

pytestmark = pytest.mark.torch(False)


@pytest.mark.smoke
@pytest.mark.parametrize("number", [signal.SIGINT, slow(signal.SIGQUIT), slow(signal.SIGHUP)])
def test_workers_are_stopped_with_the_signal_that_the_launcher_received(
    jobs: JobHarness, number: signal.Signals
) -> None:
    launcher = start(jobs, "--nproc-per-node=2", SPEAKER, "signals")
    wait_for_output(jobs, 0, 1)
    launcher.send(number)
    assert launcher.ends() == 128 + number
    assert sorted((e["rank"], e["name"]) for e in jobs.progress()) == [(0, number.name), (1, number.name)]
    launcher.prints(f"^got {number.name}: stopping, SIGKILL in \\d+ s$")
    assert launcher.summary() == [f"left the job: got {number.name}"]


def test_sighup_is_ignored_if_the_launcher_was_started_with_it_ignored(jobs: JobHarness) -> None:
    process = subprocess.Popen(
        ["nohup", RDZVRUN, "--start-method=exec", SPEAKER, "signals"],
        env=jobs.environment("a"), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, start_new_session=True,
    )  # fmt: skip
    launcher = LauncherProcess("a", process, jobs.directory / "none")
    launcher.log.touch()
    jobs.launchers.append(launcher)
    wait_for_output(jobs, 0)
    launcher.send(signal.SIGHUP)
    launcher.send(signal.SIGTERM)
    assert launcher.ends() == 128 + signal.SIGTERM
    assert [e["name"] for e in jobs.progress()] == ["SIGTERM"]


def test_a_warning_signal_of_the_scheduler_is_passed_on_if_it_is_named(jobs: JobHarness) -> None:
    launcher = start(jobs, "--nproc-per-node=2", "--signals-to-handle=SIGTERM,SIGUSR1", SPEAKER, "signals")
    wait_for_output(jobs, 0, 1)
    launcher.send(signal.SIGUSR1)
    jobs.until(lambda: len(jobs.progress(name="SIGUSR1")) == 2, "both workers have got it")
    launcher.prints("^got SIGUSR1: passed on to 2 workers$")
    jobs.order("finish")
    assert launcher.ends() == 0


@pytest.mark.parametrize(
    ("number", "after_s"),
    [
        (signal.SIGTERM, 0.0),
        (signal.SIGINT, 0.1),
        (signal.SIGTERM, 0.4),
    ],
)
def test_a_signal_during_the_start_ends_the_launcher_without_a_traceback(
    jobs: JobHarness, number: signal.Signals, after_s: float
) -> None:
    """This holds from the launcher's first instruction. Before that, Python starts, and a signal ends it."""
    launcher = jobs.run("a", "--no-python", "sleep", "60")
    jobs.until(lambda: _handles(launcher, STOPPED_BY[-1]), "the launcher has installed its last handler")
    time.sleep(after_s)  # the launcher announces no moments of its start
    launcher.send(number)
    assert launcher.ends() == 128 + number
    assert "Traceback" not in launcher.text()


@pytest.mark.parametrize(("code", "after_s"), [(78, 0.01)])
def test_a_signal_after_the_outcome_does_not_replace_it(jobs: JobHarness, code: int, after_s: float) -> None:
    launcher = jobs.run("a", "--no-python", "sh", "-c", f"exit {code}")
    jobs.until(lambda: "job succeeded" in launcher.text() or "job failed" in launcher.text(), "the outcome is printed")
    time.sleep(after_s)  # any moment of its end
    with contextlib.suppress(ProcessLookupError):
        launcher.send(signal.SIGTERM)
    assert launcher.ends() == code


def _handles(launcher: LauncherProcess, number: signal.Signals) -> bool:
    status = Path(f"/proc/{launcher.process.pid}/status").read_text()
    (caught,) = [line.split()[1] for line in status.splitlines() if line.startswith("SigCgt:")]
    return bool(int(caught, 16) >> (number - 1) & 1)


@pytest.mark.parametrize("zygote", [True, slow(False)], ids=["zygote", "exec"])
def test_a_signal_to_every_process_of_a_node_ends_none(jobs: JobHarness, zygote: bool) -> None:
    """Schedulers send their warning to all processes, and so does systemctl kill. Workers receive it, and their helpers
    survive."""
    named = "--signals-to-handle=SIGTERM,SIGUSR1"
    no_later_forks = ("--no-learn-imports", "--preload-later=") if zygote else ()
    launcher = start(jobs, "--nproc-per-node=2", named, *no_later_forks, SPEAKER, "signals", zygote=zygote)
    wait_for_output(jobs, 0, 1)
    root = psutil.Process(launcher.process.pid)
    jobs.until(
        lambda: all(state(process.pid) not in ("", "Z", "X") for process in root.children(recursive=True)),
        "the zygote has reaped the processes through which it forks",
    )
    below = {process.pid: process.create_time() for process in root.children(recursive=True)}
    workers = {int((jobs.directory / f"written-{rank}").read_text()) for rank in (0, 1)}
    root.send_signal(signal.SIGUSR1)
    for process in root.children(recursive=True):
        process.send_signal(signal.SIGUSR1)
        if process.pid not in workers:
            for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGALRM, signal.SIGXCPU):
                process.send_signal(number)
    jobs.until(lambda: {e["rank"] for e in jobs.progress(name="SIGUSR1")} == {0, 1}, "both workers have got it")
    launcher.prints("^got SIGUSR1: passed on to 2 workers$")
    after = {process.pid: process.create_time() for process in root.children(recursive=True)}
    assert after == below, "no process has ended"
    jobs.order("finish")
    assert launcher.ends() == 0
    launcher.prints("^round 1: ")
    assert not launcher.printed("round 2|start more slowly")


@pytest.mark.parametrize("hosts", [False, slow(True)])
def test_a_launcher_alone_that_was_stopped_for_longer_than_a_lease_keeps_its_workers(
    jobs: JobHarness, hosts: bool
) -> None:
    """Ctrl-Z and fg, or a debugger, do this. No other node could have taken the seat."""
    where = [f"--rdzv-endpoint=localhost:{free_port()}"] if hosts else []
    launcher = jobs.run("a", "--nproc-per-node=2", *where, *STAND_IN)
    world = jobs.world(2)
    with frozen(launcher):
        time.sleep(2 * Timing().lease_s)  # the test is about the length of the pause
        jobs.goes_on(world)
    jobs.goes_on(world)
    jobs.order("finish")
    assert launcher.ends() == 0
    assert {e["round"] for e in jobs.progress()} == {1}


@pytest.mark.parametrize(
    ("how", "method"),
    [slow("blocked", "exec"), ("ignored", "exec"), slow("blocked", "zygote"), slow("ignored", "zygote")],
)
@pytest.mark.torch(True)
def test_a_launcher_started_with_sigchld_ignored_notices_exits_and_its_workers_start_with_it_ignored(
    jobs: JobHarness, how: str, method: str
) -> None:
    switch = {
        "blocked": "signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGCHLD])",
        "ignored": "signal.signal(signal.SIGCHLD, signal.SIG_IGN)",
    }[how]
    before = [sys.executable, "-c", f"import os, signal, sys; {switch}; os.execv(sys.argv[1], sys.argv[1:])"]
    found = (
        "import signal; blocked = signal.SIGCHLD in signal.pthread_sigmask(signal.SIG_BLOCK, []); "
        "ignored = signal.getsignal(signal.SIGCHLD) is signal.SIG_IGN; "
        "print('FOUND', 'blocked' if blocked else 'ignored' if ignored else 'default'); raise SystemExit(5)"
    )
    script = jobs.directory / "script.py"
    script.write_text(found)
    launcher = jobs.run("a", f"--start-method={method}", str(script), before=before)
    assert launcher.ends() == 5
    assert f"FOUND {how}" in launcher.text()


# ---------------------------------------------------------------------------------------------------- outcomes


def test_a_node_that_finished_early_ends_with_the_outcome_of_the_job(jobs: JobHarness) -> None:
    jobs.daemon()
    nodes = {name: jobs.launch(name, "2") for name in ("a", "b")}
    world = jobs.world(2)
    jobs.order("finish-a")
    jobs.until(lambda: [n for n in jobs.job().nodes if n.state == "succeeded"], "a is known to have finished")
    jobs.order(f"rank-{world.nodes.index('b')}", "exit 5")
    assert [node.ends() for node in nodes.values()] == [5, 5]
    assert nodes["a"].summary() == nodes["b"].summary()


def test_an_exit_code_that_no_retry_can_cure_ends_the_job_at_once(jobs: JobHarness) -> None:
    jobs.daemon()
    options = ["--no-retry-exit-codes=2,64-78"]
    nodes = [jobs.launch(name, "2", restarts=9, options=options) for name in ("a", "b")]
    first = jobs.world(2)
    jobs.order("rank-0", "exit 63")
    second = jobs.world(2, after=first)
    assert second.restart == 1
    jobs.order("rank-1", "exit 78")
    assert [node.ends() for node in nodes] == [DO_NOT_RUN_AGAIN] * 2
    for node in nodes:
        assert node.summary()[0].endswith("exited with code 78 (--no-retry-exit-codes)")


def test_exit_codes_may_be_those_of_torchrun(jobs: JobHarness) -> None:
    for code in (0, 4):
        launcher = start(jobs, "--exit-codes=torchrun", "--no-python", "sh", "-c", f"exit {code}")
        assert launcher.ends() == min(code, 1)


def test_workers_that_fail_at_once_repeatedly_do_not_use_up_the_restarts(jobs: JobHarness) -> None:
    launcher = start(jobs, "--max-restarts=3", "--no-python", "sh", "-c", "echo no such module >&2; exit 4")
    assert launcher.ends() == 4
    text = "\n".join(launcher.lines())
    pauses = [f"waiting {s} s: the workers failed within a second, {n} times in a row" for s, n in ((1, 2), (2, 3))]
    for pause in pauses:
        assert pause in text
    assert text.index(pauses[0]) < text.index("round 3: ") < text.index(pauses[1]) < text.index("round 4: ")
    assert launcher.summary()[-1].endswith("output above")


# ---------------------------------------------------------------------------------------------------- corners


def test_a_launcher_removes_the_files_of_a_killed_one(jobs: JobHarness) -> None:
    scratch = jobs.directory / "tmp"
    scratch.mkdir()
    killed = start(jobs, SPEAKER, "signals", env={"TMPDIR": str(scratch)})
    wait_for_output(jobs, 0)
    killed.kill()
    (left,) = scratch.iterdir()
    (jobs.directory / "written-0").unlink()
    launcher = start(jobs, SPEAKER, "signals", env={"TMPDIR": str(scratch)})
    jobs.until(lambda: not left.exists(), "it is removed")
    wait_for_output(jobs, 0)  # a launcher does not remove a directory that it is still creating
    launcher.send(signal.SIGTERM)
    launcher.ends()
    assert not list(scratch.iterdir())


@pytest.mark.parametrize(
    ("option", "address"),
    [("", "::1"), ("--local-addr=localhost", "localhost")],
)
def test_peers_receive_the_address_that_faces_the_daemon_or_the_one_given(
    jobs: JobHarness, option: str, address: str
) -> None:
    served = jobs.daemon(listen="[::]:0")
    jobs.order("finish")
    options = [option] if option else []
    assert jobs.launch("a", endpoint=f"[::1]:{served.port}", options=options).ends() == 0
    (began,) = jobs.progress(event="start")
    assert began["env"]["MASTER_ADDR"] == address


def test_a_job_without_a_name_has_that_of_the_scheduler_or_none(jobs: JobHarness) -> None:
    served = jobs.daemon()
    jobs.order("finish")
    where = f"--rdzv-endpoint={served.endpoint}"
    launcher = jobs.run("a", where, *STAND_IN, env={"SLURM_JOB_ID": "4711"})
    assert launcher.ends() == 0
    assert launcher.lines()[0] == "run id 4711 (the scheduler's job id; no --rdzv-id given)"
    nameless = jobs.run("b", where, *STAND_IN)
    assert nameless.ends() == 2
    assert "--rdzv-id is missing" in nameless.text()


def test_a_missing_script_is_a_mistake_in_the_command_line(jobs: JobHarness) -> None:
    missing = str(jobs.directory / "missing.py")
    done = subprocess.run([RDZVRUN, missing], env=os.environ, capture_output=True, text=True, timeout=90, check=False)
    assert (done.returncode, Path(missing).exists()) == (2, False)
    assert done.stderr == f"rdzvrun: error: training script {missing}: no such file; give the path of a Python file\n"
