"""torchrun's process does not load gRPC. Another process connects to the daemon for it."""

from __future__ import annotations

import contextlib
import re
import signal
import sys

import psutil
import pytest

from tests.support.e2e.harness import STAND_IN, JobHarness, LauncherProcess, until
from tests.support.e2e.stock_torchrun import PROGRAMS, TORCHRUN, finish, start, torchrun


def speaker_of(jobs: JobHarness, node: LauncherProcess) -> psutil.Process:
    """Return the process that connects to the daemon."""

    def find() -> list[psutil.Process]:
        children = psutil.Process(node.process.pid).children(recursive=True)
        return [child for child in children if "session_process" in " ".join(_command(child))]

    return jobs.until(find, "there is a process that speaks to the daemon")[0]


def _command(process: psutil.Process) -> list[str]:
    words: list[str] = []
    with contextlib.suppress(psutil.NoSuchProcess, psutil.ZombieProcess):
        words = process.cmdline()
    return words


def _is_over(process: psutil.Process) -> bool:
    """Return whether it has ended. Its new parent may be slow to reap it."""
    try:
        return bool(process.status() == psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return True


@pytest.mark.parametrize("again", [1])
def test_forked_workers_run_and_may_use_the_store(jobs: JobHarness, again: int) -> None:
    """On a busy machine, a fork of a process with gRPC crashed in about half of all cases."""
    node = start(jobs, "a", sys.executable, str(PROGRAMS / "forked_function.py"), jobs.daemon().endpoint)
    assert node.ends() == 0, node.text()
    printed = "'sum 6, counted 4'"
    assert node.text().splitlines()[-1] == f"{{0: {printed}, 1: {printed}, 2: {printed}, 3: {printed}}}"


@pytest.mark.slow
def test_when_this_process_dies_another_one_replaces_it(jobs: JobHarness) -> None:
    jobs.daemon()
    node = torchrun(jobs, "a", "1")
    jobs.world(1)
    first = speaker_of(jobs, node)
    first.kill()
    jobs.until(lambda: speaker_of(jobs, node).pid != first.pid, "there is another one")
    jobs.until(lambda: [n for n in jobs.job().nodes if n.state == "running"], "the daemon hears of the node")
    finish(jobs, node)


@pytest.mark.parametrize("number", [signal.SIGKILL])
def test_it_does_not_outlive_torchrun(jobs: JobHarness, number: signal.Signals) -> None:
    """Not even if forked workers hold its socket."""
    jobs.daemon()
    node = torchrun(jobs, "a", "1")
    jobs.world(1)
    speaker = speaker_of(jobs, node)
    workers = [p for p in psutil.Process(node.process.pid).children(recursive=True) if p != speaker]
    node.send(number)
    node.process.wait()
    until(lambda: _is_over(speaker), "it has ended")
    for worker in workers:  # a killed torchrun leaves its workers behind
        with contextlib.suppress(psutil.NoSuchProcess):
            worker.kill()
    until(lambda: all(view.state == "silent" for view in jobs.job().nodes), "the node has no lease")


@pytest.mark.slow
def test_a_signal_to_all_processes_does_not_end_it(jobs: JobHarness) -> None:
    """It reports that the node leaves, after torchrun has stopped its workers."""
    jobs.daemon()
    node = torchrun(jobs, "a", "1")
    jobs.world(1)
    speaker = speaker_of(jobs, node)
    for _ in range(2):
        speaker.send_signal(signal.SIGTERM)
        speaker.send_signal(signal.SIGINT)
    jobs.until(lambda: speaker.is_running(), "it is still there")
    finish(jobs, node)


@pytest.mark.slow
def test_a_second_command_of_an_allocation_runs_under_its_own_run_id(jobs: JobHarness) -> None:
    """Its workers get that id, also after the process with the connection was replaced."""
    line = [*TORCHRUN, "--rdzv-backend=rendezvousd", f"--rdzv-endpoint={jobs.daemon().endpoint}", "--max-restarts=1"]
    first = start(jobs, "a", *line, *STAND_IN, SLURM_JOB_ID="7")
    jobs.world(1, run="7")
    script = (
        'echo "ran as $TORCHELASTIC_RUN_ID and $RENDEZVOUSD_RUN_ID, time $((TORCHELASTIC_RESTART_COUNT + 1))"; '
        'until [ -e go ]; do sleep 0.1; done; [ "$TORCHELASTIC_RESTART_COUNT" = 1 ]'
    )
    second = start(jobs, "b", *line, "--no-python", "sh", "-c", script, SLURM_JOB_ID="7")
    run_id = jobs.until(lambda: re.findall(r"ran as (7-\w+) and \1, time 1", second.text()), "its worker runs")[0]
    jobs.order("finish")
    assert first.ends() == 0, first.text()
    speaker_of(jobs, second).kill()
    (jobs.directory / "go").touch()
    assert second.ends() == 0, second.text()
    assert f"ran as {run_id} and {run_id}, time 2" in second.text()
