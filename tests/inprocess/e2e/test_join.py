"""`rdzv.join()`: processes that no launcher has started take part in a job."""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

import pytest

import rdzv
from tests.support.e2e.harness import WORKERS, JobHarness, LauncherProcess, until
from tests.support.wire.ctl import Rdzvctl

STAND_IN = str(WORKERS / "stand_in.py")


def start(jobs: JobHarness, name: str, nodes: str) -> LauncherProcess:
    """Start a process that joins the job by itself."""
    env = {"ENDPOINT": jobs.daemons[-1].endpoint}
    return jobs.start(name, sys.executable, STAND_IN, f"--join={nodes}", env=env)


@pytest.mark.parametrize("size", [2])
def test_processes_go_on_when_others_die_and_join(jobs: JobHarness, size: int) -> None:
    jobs.daemon()
    limits = f"{size - 1}:{size}"
    nodes = {name: start(jobs, name, limits) for name in "abc"[:size]}
    whole = jobs.world(size)
    os.kill(whole.pids[0], signal.SIGKILL)
    rest = jobs.world(size - 1, after=whole)
    assert set(rest.pids) == set(whole.pids[1:])
    nodes[rest.nodes[0]].prints(f"round {whole.round} is over: node {whole.nodes[0]} left: its process has ended")
    start(jobs, "d", limits)
    again = jobs.world(size, after=rest)
    assert set(rest.pids) < set(again.pids)
    jobs.order("finish")
    assert {nodes[name].ends() for name in rest.nodes} == {0}
    # The process that connects it to the daemon prints this, and may outlive it.
    until(lambda: nodes[rest.nodes[0]].printed("job succeeded"), "the outcome is printed")


@pytest.mark.slow
def test_a_process_whose_script_fails_leaves_and_says_why(jobs: JobHarness) -> None:
    jobs.daemon()
    nodes = {name: start(jobs, name, "1:2") for name in ("a", "b")}
    two = jobs.world(2)
    jobs.order("rank-1", "raise 100000")
    one = jobs.world(1, after=two)
    assert one.pids == (two.pids[0],)
    assert nodes[two.nodes[1]].ends() == 1
    nodes[two.nodes[0]].prints(rf"node {two.nodes[1]} left: ArithmeticError: the loss is not a number")
    jobs.order("finish")
    assert nodes[two.nodes[0]].ends() == 0


@pytest.mark.slow
def test_it_trains_with_nodes_of_rdzvrun(jobs: JobHarness) -> None:
    jobs.daemon()
    other = jobs.launch("a", "2", options=("--recovery=inprocess",), worker=(STAND_IN, "--rounds"))
    joined = start(jobs, "b", "2:2")
    assert set(jobs.world(2).nodes) == {"a", "b"}
    jobs.order("finish")
    assert [other.ends(), joined.ends()] == [0, 0]


@pytest.mark.slow
def test_a_process_can_join_one_job_after_the_other(jobs: JobHarness) -> None:
    """A notebook does this."""
    jobs.daemon()
    script = jobs.directory / "cells.py"
    script.write_text(
        "import os, sys, rdzv\n"
        "before = dict(os.environ)\n"
        "for job in ('first', 'second', 'first'):\n"
        "    rdzv.join(sys.argv[1], job, slots=1, min_nodes=1)\n"
        "    assert os.environ == before\n"
        "    for world in rdzv.rounds():\n"
        "        with world.process_group('gloo'):\n"
        "            assert (world.rank, world.size, os.environ['TORCHELASTIC_RUN_ID']) == (0, 1, job)\n"
        "    print(job, 'is done')\n"
    )
    cells = jobs.start("cells", sys.executable, str(script), jobs.daemons[-1].endpoint)
    assert cells.ends() == 0
    assert cells.text().count("is done") == 3


@pytest.mark.slow
def test_the_loop_raises_the_reason_if_the_job_ends_before(jobs: JobHarness) -> None:
    rdzvctl = Rdzvctl(jobs.daemon().endpoint)
    node = start(jobs, "a", "1:1")
    jobs.world(1)
    assert rdzvctl.run("close", "job", "--yes", "--reason=enough").code == 0
    assert node.ends() == 1
    assert "RuntimeError: job closed" in node.text()


@pytest.mark.slow
def test_the_loop_ends_if_the_connection_to_the_daemon_dies(jobs: JobHarness) -> None:
    jobs.daemon()
    nodes = {name: start(jobs, name, "1:2") for name in ("a", "b")}
    two = jobs.world(2)
    [helper] = [it for it in jobs.alive("a", "run_joined") if it.pid not in two.pids]
    helper.kill()
    assert nodes["a"].ends() == 1
    assert "RuntimeError: the process that connects this one to the daemon has died" in nodes["a"].text()
    one = jobs.world(1, after=two)
    assert one.nodes == ("b",)
    jobs.order("finish")
    assert nodes["b"].ends() == 0


def test_wrong_uses_are_refused(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="--rdzv-endpoint"):
        rdzv.join("head:port", "job", min_nodes=1)
    with pytest.raises(ValueError, match="--nnodes"):
        rdzv.join("head", "job", min_nodes=3, max_nodes=2)
    with pytest.raises(ValueError, match="slots=8: expected 1"):
        rdzv.join("head", "job", slots=8, min_nodes=1)
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "job")
    with pytest.raises(RuntimeError, match=r"leave out rdzv.join\(\)"):
        rdzv.join("head", "job", min_nodes=1)
