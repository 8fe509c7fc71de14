"""Real jobs whose workers stop between two steps: nothing is lost, done twice or left half done."""

from __future__ import annotations

import contextlib
import os
import signal

import psutil
import pytest

from rendezvousd.common.exit_codes import DRAINED
from rendezvousd.v1 import rendezvous_pb2 as pb
from tests.support.e2e.harness import ALL_AT_FIRST, JobHarness, LauncherProcess, ask

pytestmark = pytest.mark.torch(False)

SAVER = ("-m", "tests.support.e2e.workers.saver")


def training(jobs: JobHarness, *names: str, nnodes: str, options: tuple[str, ...] = ()) -> list[LauncherProcess]:
    jobs.daemon()
    nodes = [jobs.launch(name, nnodes, nproc=2, worker=SAVER, options=options, conf=ALL_AT_FIRST) for name in names]
    jobs.world(2 * len(names))
    wait_until_running(jobs)
    return nodes


def wait_until_running(jobs: JobHarness) -> None:
    """A worker can make steps before its launcher knows of its start. Until then an agreed stop is refused."""
    jobs.until(lambda: {node.state for node in jobs.job().nodes} == {"running"}, "all nodes run")


def drain(jobs: JobHarness, node: str) -> None:
    request = pb.RemoveNodeRequest(run_id="job", node_name=node, reason="new disk", drain=True, grace_ms=60_000)
    ask(jobs.daemons[-1].endpoint, "RemoveNode", request, pb.RemoveNodeReply)


def check_no_step_is_lost_or_done_twice(jobs: JobHarness) -> None:
    """Each rank of a round does all steps from the one at which the round before stopped."""
    rounds = {event["round"] for event in jobs.progress(event="step")}
    first = 0
    for number in sorted(rounds):
        stopped = {event["step"] for event in jobs.progress(event="stopped", round=number)}
        assert len(stopped) == 1 or (not stopped and number == max(rounds))
        for rank in {event["rank"] for event in jobs.progress(event="step", round=number)}:
            steps = [event["step"] for event in jobs.progress(event="step", round=number, rank=rank)]
            last = max(stopped, default=first + len(steps))
            assert steps == list(range(first, last)), f"round {number}, rank {rank}"
        first = max(stopped, default=0)


@pytest.mark.smoke
def test_a_drained_node_leaves_and_the_others_continue_with_the_next_step(jobs: JobHarness) -> None:
    a, b, c = training(jobs, "a", "b", "c", nnodes="2:3")
    drain(jobs, "c")
    assert c.ends() == DRAINED
    assert c.printed(r"the workers stop after this step: node c is drained: new disk")
    jobs.world(4, after=1)
    jobs.order("finish")
    assert [a.ends(), b.ends()] == [0, 0]
    assert jobs.job().watermark.restarts_used == 0
    assert len(jobs.progress(event="stopped", round=1)) == 6
    check_no_step_is_lost_or_done_twice(jobs)


def test_the_number_of_nodes_changes_without_a_lost_step(jobs: JobHarness) -> None:
    nodes = training(jobs, "a", "b", nnodes="1:2")
    for round_, target in enumerate((1, 2), start=1):
        request = pb.SetOptionsRequest(run_id="job", target_nodes=target, grace_ms=60_000)
        ask(jobs.daemons[-1].endpoint, "SetOptions", request, pb.SetOptionsReply)
        jobs.world(2 * target, after=round_)
    jobs.order("finish")
    assert [node.ends() for node in nodes] == [0, 0]
    assert jobs.job().watermark.restarts_used == 0
    check_no_step_is_lost_or_done_twice(jobs)


@pytest.mark.parametrize("by", ["signal", "file"])
def test_a_warning_from_the_scheduler_drains_the_job(jobs: JobHarness, by: str) -> None:
    notice = jobs.directory / "notice"
    options = ("--drain-signals=USR1", f"--drain-file={notice}")
    nodes = training(jobs, "a", "b", nnodes="2", options=options)
    if by == "file":
        notice.touch()
    else:
        launchers = {node.process.pid for node in nodes}  # last, because their drain ends the other processes
        for process in sorted(jobs.alive(), key=lambda it: it.pid in launchers):  # as Slurm does on some clusters
            process.send_signal(signal.SIGUSR1)
    assert [node.ends() for node in nodes] == [DRAINED, DRAINED]
    assert len(jobs.progress(event="stopped")) == 4
    check_no_step_is_lost_or_done_twice(jobs)


def test_workers_that_never_ask_are_stopped_at_once_and_named(jobs: JobHarness) -> None:
    jobs.daemon()
    a = jobs.launch("a", options=("--drain-grace=60",))
    jobs.world(1)
    wait_until_running(jobs)
    a.send(signal.SIGTERM)
    assert a.ends() == DRAINED
    assert a.printed(r"rank 0 has not called rdzv.should_stop\(\)")


def test_the_sigterm_that_follows_a_notice_lets_the_workers_save(jobs: JobHarness) -> None:
    notice = jobs.directory / "notice"
    a = jobs.run("a", f"--drain-file={notice}", *SAVER)
    jobs.world(1)
    notice.touch()
    a.send(signal.SIGTERM)
    assert a.ends() == DRAINED
    assert (jobs.directory / "saved").exists()


@pytest.mark.slow
@pytest.mark.torch(True)
@pytest.mark.parametrize(
    ("method", "of_loader"), [("exec", "fork"), ("zygote", "fork"), ("zygote", "forkserver"), ("exec", "spawn")]
)
def test_workers_and_their_loaders_survive_a_sigterm_to_all_processes(
    jobs: JobHarness, method: str, of_loader: str
) -> None:
    a = jobs.run("a", "--drain-grace=60", f"--start-method={method}", *SAVER, "--loader", of_loader)
    jobs.world(1)
    others = [it for it in jobs.alive() if it.pid != a.process.pid]
    loaders = [it for pid in jobs.world(1).pids for it in psutil.Process(pid).children(recursive=True)]
    for process in loaders:
        process.terminate()
    steps = len(jobs.progress(event="step"))
    jobs.until(lambda: len(jobs.progress(event="step")) > steps + 20, "the loader goes on")
    for process in others:
        with contextlib.suppress(psutil.NoSuchProcess):  # a helper may have ended meanwhile
            process.terminate()
    a.send(signal.SIGTERM)
    assert a.ends() == DRAINED
    assert a.printed("^job drained: node .* is drained: got SIGTERM$")
    assert (jobs.directory / "saved").exists()


@pytest.mark.slow
def test_an_interrupted_save_is_not_reported_as_a_drain(jobs: JobHarness) -> None:
    (jobs.directory / "slow disk").touch()
    a = jobs.run("a", "--drain-grace=600", "--shutdown-timeout=600", *SAVER)
    (pid,) = jobs.world(1).pids
    a.send(signal.SIGTERM)
    jobs.until(lambda: jobs.progress(event="stopped"), "the worker saves")
    os.kill(pid, signal.SIGKILL)
    assert a.ends() == DRAINED
    assert a.printed("^job interrupted: .*the state was not saved: rank 0 on .* was killed by SIGKILL")


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGUSR1])
def test_a_signal_to_all_processes_reaches_a_worker_once(jobs: JobHarness, number: int) -> None:
    script = f"trap 'echo handled' {int(number)}; trap '' {25 - number}; echo ready; while :; do :; done"
    a = jobs.run("a", "--signals-to-handle=SIGTERM,SIGUSR1", "--shutdown-timeout=1", "--no-python", "sh", "-c", script)
    jobs.until(lambda: "ready" in a.text(), "the worker has its handler")
    for process in jobs.alive():
        process.send_signal(number)
    if number == signal.SIGUSR1:
        a.prints("passed on")
        a.send(signal.SIGTERM)
    assert a.ends() == 128 + signal.SIGTERM
    assert a.text().count("handled") == 1
