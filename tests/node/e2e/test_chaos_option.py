"""`rdzvrun --chaos` causes faults in a job, and prints them."""

from __future__ import annotations

import signal

import pytest

from tests.support.e2e.harness import ALL_AT_FIRST, JobHarness

pytestmark = pytest.mark.torch(False)


@pytest.mark.smoke
def test_workers_are_killed_at_intervals_and_the_job_recovers_each_time(jobs: JobHarness) -> None:
    jobs.daemon()
    # A fault right after a round has formed makes it a short one. Several of these in a row must not fail the job.
    conf = {"short_rounds_max": "1000"}
    struck = jobs.launch("a", "2", nproc=2, restarts=1000, conf=conf, options=["--chaos=kill-worker=1500ms,seed=11"])
    other = jobs.launch("b", "2", nproc=1, restarts=1000, conf=conf)
    struck.prints(r"^warning: chaos is on: kill-worker every 1.5 s on average, on this node \(seed=11\)$")
    jobs.until(
        lambda: any(event["round"] >= 4 for event in jobs.progress(event="step")),
        "three rounds were struck, and a later one trains",
    )
    jobs.order("finish")
    assert (struck.ends(), other.ends()) == (0, 0)
    assert len([line for line in struck.lines() if "chaos: SIGKILL to local rank" in line]) >= 3
    assert other.printed("chaos[: ]") is None
    assert other.printed(r"was killed by SIGKILL \(after a fault of --chaos\)")


def test_a_killed_node_leaves_no_process_behind(jobs: JobHarness) -> None:
    jobs.daemon()
    survivor = jobs.launch("a", "1:2", conf=ALL_AT_FIRST)
    struck = jobs.launch("b", "1:2", conf=ALL_AT_FIRST, options=["--chaos=kill-node=4s,seed=6"])
    struck.prints("^warning: chaos is on: kill-node every 4 s")
    assert struck.ends() == -signal.SIGKILL
    struck.prints("^warning: chaos: SIGKILL to this launcher$")
    jobs.until(lambda: not jobs.alive("b"), "nothing of b is left")
    jobs.until(lambda: [n.node_name for n in jobs.job().nodes] == ["a"], "the daemon misses b")
    jobs.goes_on(jobs.world(1))
    jobs.order("finish")
    assert survivor.ends() == 0


@pytest.mark.parametrize("text", ["kill-worker=often", "kill-nobody=1s"])
def test_a_bad_value_is_refused_before_anything_starts(jobs: JobHarness, text: str) -> None:
    refused = jobs.run("a", f"--chaos={text}", "tests/support/e2e/workers/stand_in.py")
    assert refused.ends() == 2
    assert len(refused.text().splitlines()) == 1
    assert refused.text().startswith("rdzvrun: error: --chaos: ")
