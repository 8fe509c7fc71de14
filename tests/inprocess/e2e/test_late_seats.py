"""`--late-seats`: the others train while a new worker sets up."""

from __future__ import annotations

import os
import signal

import pytest

from tests.support.e2e.harness import WORKERS, JobHarness, LauncherProcess
from tests.support.e2e.inprocess_jobs import IN_PROCESS, ZYGOTE, pids, read
from tests.support.wire.ctl import Rdzvctl


def launch(jobs: JobHarness, name: str, *more: str, nproc: int = 1, restarts: int = 9) -> LauncherProcess:
    options, worker = (*IN_PROCESS, "--late-seats", *ZYGOTE, *more), (str(WORKERS / "late.py"),)
    return jobs.launch(name, "1:2", nproc=nproc, restarts=restarts, options=options, worker=worker)


def last(jobs: JobHarness, node: str) -> dict[str, int]:
    return [it for it in read(jobs, "steps") if it["node"] == node][-1]


def finish(jobs: JobHarness, *nodes: LauncherProcess) -> None:
    """No sample was lost or repeated if the weights are those of one process. Node a has kept its process."""
    jobs.order("end", str(last(jobs, "a")["step"] + 40))
    assert [it.ends() for it in nodes] == [0] * len(nodes)
    assert max(it["distance"] for it in read(jobs, "ends")) < 1e-12
    assert len({it["pid"] for it in read(jobs, "steps") if it["node"] == "a"}) == 1


def test_a_node_joins_and_returns_while_the_other_trains(jobs: JobHarness) -> None:
    """Its second worker survives, waits through a round, and is then behind."""
    rdzvctl = Rdzvctl(jobs.daemon().endpoint)
    a = launch(jobs, "a")
    pids(jobs, 1)
    b = launch(jobs, "b", nproc=2)
    before = pids(jobs, 3)
    jobs.order("set-up-b", "hold")
    os.kill(before[2], signal.SIGKILL)
    pids(jobs, 1, after=2)
    a.prints("round 3: 1 node, rank 0, restart 1/9\n  b gets ready while the others train")
    assert "b gets ready" in rdzvctl.run("why", "job").out
    assert [it.state for it in jobs.job().nodes] == ["running", "getting ready"]
    jobs.order("set-up-b", "")
    assert pids(jobs, 3, after=3)[1] == before[1]
    assert last(jobs, "a")["round"] == 4
    finish(jobs, a, b)


@pytest.mark.slow
def test_a_set_up_that_hangs_or_fails_uses_restarts_and_breaks_no_round(jobs: JobHarness) -> None:
    jobs.daemon()
    a = launch(jobs, "a", restarts=2)
    pids(jobs, 1)
    jobs.order("set-up-b", "hold")
    b = launch(jobs, "b", "--start-timeout=3", restarts=2)
    a.prints("the set-up on b has failed: local rank 0 has made no progress for .*; restart 1/2")
    jobs.order("set-up-b", "fail")
    assert b.ends() == 1
    for node in (a, b):
        node.prints("the set-up on b has failed: .*; no restart is left")
    assert last(jobs, "a")["round"] == 1
    finish(jobs, a)


@pytest.mark.slow
def test_a_script_that_reads_its_rank_before_the_loop_starts_inside_of_a_round(jobs: JobHarness) -> None:
    jobs.daemon()
    a = launch(jobs, "a")
    pids(jobs, 1)
    jobs.order("set-up-b", "rank")
    b = launch(jobs, "b")
    b.prints(r"--late-seats has no effect: the script reads RANK at late.py:\d+")
    os.kill(pids(jobs, 2)[1], signal.SIGKILL)
    pids(jobs, 2, after=2)
    assert ([it["rank"] for it in read(jobs, "ranks")], last(jobs, "a")["round"]) == (["1", "1"], 3)
    finish(jobs, a, b)
