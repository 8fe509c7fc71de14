"""A change of size costs no work, a busy worker keeps its state, and lost steps are reported."""

from __future__ import annotations

import os
import re
import signal

import pytest

from tests.support.e2e.harness import WORKERS
from tests.support.slow import slow
from tests.support.wire.ctl import Rdzvctl

NOW = {"grow": "now"}


def worker(kind):
    return [str(WORKERS / "busy.py"), kind]


def writes(jobs, node, pattern):
    return jobs.until(lambda: re.search(pattern, node.text()), f"a worker of {node.name} prints {pattern!r}")


@pytest.mark.torch(False)
def test_a_join_waits_for_the_end_of_a_phase_and_tears_no_later_one(jobs):
    rdzvctl = Rdzvctl(jobs.daemon().endpoint)
    a = jobs.launch("a", "1:2", conf=NOW, worker=worker("checkpoints"))
    writes(jobs, a, "is busy")
    b = jobs.launch("b", "1:2", conf=NOW, worker=worker("checkpoints"))
    b.prints("1 more will join when the workers can leave: on a, rank 0 is in the phase 'checkpoint'")
    assert "on a, rank 0 is in the phase 'checkpoint'" in " ".join(rdzvctl.run("why", "job").out.split())
    jobs.order("go-on")
    assert (a.ends(), b.ends()) == (0, 0)
    assert "2 found whole" in a.text()


@pytest.mark.torch(False)
@pytest.mark.parametrize("on_step_loss", ["warn", slow("fail")])
def test_a_join_loses_no_step_and_a_failure_that_does_is_reported_everywhere(jobs, on_step_loss):
    rdzvctl = Rdzvctl(jobs.daemon().endpoint)
    options = {"conf": NOW, "restarts": 3, "worker": worker("asks"), "options": [f"--on-step-loss={on_step_loss}"]}
    a = jobs.launch("a", "1:2", **options)
    writes(jobs, a, "trains in round 1")
    b = jobs.launch("b", "1:2", **options)
    writes(jobs, b, "trains in round 2")
    saved = writes(jobs, a, r"stops after step (\d+)")[1]
    assert f"begins after step {saved}" in b.text()
    assert not a.printed("went back")
    jobs.order("fail")
    line = rf"round 3 went back from step \d+ to step {saved}; no worker kept the state .*exited with code 3"
    for node in (a, b):
        node.prints(line)
    for command in ("why", "events", "status"):
        assert re.search(line, " ".join(rdzvctl.run(command, "job").out.split()), re.IGNORECASE), command
    if on_step_loss == "fail":
        assert (a.ends(), b.ends()) == (92, 92)
        assert "began at an earlier step than the job had reached (--on-step-loss=fail)" in a.summary()[0]


@pytest.mark.parametrize("event", ["death", slow("join")])
@pytest.mark.slow
def test_the_last_holder_of_the_state_outlasts_the_timeout_while_it_is_busy(jobs, event):
    jobs.daemon()
    options = ["--recovery=inprocess", "--inprocess-timeout=0.2", "--shutdown-timeout=0.5", "--start-method=zygote"]
    common = {"conf": {**NOW, "lease": "2"}, "restarts": 1, "options": options, "worker": worker("evaluates")}
    a = jobs.launch("a", "1:2", nproc=2, **common)
    writes(jobs, a, "is busy")
    writes(jobs, a, "round 1: rank 1 has pid")  # each worker has its own pipe
    pids = dict(re.findall(r"round 1: rank (\d) has pid (\d+)", a.text()))
    if event == "death":
        os.kill(int(pids["1"]), signal.SIGKILL)
        a.prints("rank 0 has not reached its next step; the next round waits for it")
        jobs.until(lambda: jobs.job().nodes[0].state_ms > 3000, "the usual deadline of the daemon has passed")
    else:
        jobs.launch("b", "1:2", **common).prints("when the workers can leave: on a, rank 0 has not reached its next")
    jobs.order("go-on")
    assert a.ends() == 0
    assert int(re.search(rf"round 2: rank 0 has pid {pids['0']} and step (\d+)", a.text())[1]) >= 5
